//! The Ansible role, run by `ansible-playbook` on this machine.

use super::{
    Fixture, GATEWAY, add_gateway, ensure_clean_removal, ensure_pair_survives_power_loss, renumber,
    wait_address, wait_three_voters,
};
use crate::host_checks::NetworkState;
use crate::package::fixture::run;
use crate::recipe;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

/// A file of the package `python3-apt`, which Ansible's `apt` module needs.
pub const PYTHON_APT: &str = "/usr/lib/python3/dist-packages/apt/__init__.py";

/// The names of `ansible-playbook` in Debian's release and in the one that `tests/run` installs.
pub const DEBIAN_RELEASE: &str = "ansible-playbook";
pub const LATEST_RELEASE: &str = "ansible-playbook-latest";

/// A part of every password in these tests. No run may print it.
const SECRET: &str = "s3cret";

/// The options with which Ansible prints the most.
const VERBOSE: &str = "--diff -vvv";

const CLUSTER_FILE: &str = "/etc/hamesh/cluster.toml";

const PAIR_INVENTORY: &str = "\
hamesh:
  hosts:
    lb1:
    lb2:
  vars:
    hamesh_pair: tie-breaker
";

/// Replaces ssh, so that the tests need no SSH server. The last two arguments are the host and the
/// command.
const TRANSPORT: &str = r#"#!/bin/bash
exec nsenter --all --target "$(<"$(dirname "$0")/${@: -2:1}.pid")" env -i PATH=/usr/sbin:/usr/bin sh -c "${@: -1}"
"#;

pub fn role(lab: &Fixture) -> Result<()> {
    let nodes = lab.boot(["lb1", "lb2", "lb3"])?;
    let [lb1, lb2, lb3] = &nodes;
    renumber(lab, &nodes)?;
    let before = NetworkState::record(lb1)?;
    let playbook = Playbook::prepare(lab, &nodes)?;

    playbook.ensure_failure("--limit lb2", "No member is in this run")?;

    let output = playbook.run("-vvv")?;
    wait_three_voters(lb1)?;
    wait_address(lb1, "10.0.0.100/24")?;
    lb3.bash("hamesh status --verbose | grep 'lb3.*witness *office'")?;
    // All join tokens start with the same format identifier.
    let token = lb1.bash("hamesh token")?;
    let prefix = token
        .split_whitespace()
        .last()
        .and_then(|token| token.split_inclusive('.').next())
        .context("no token was printed")?;
    ensure!(!output.contains(prefix), "Ansible printed a join token");
    for node in &nodes {
        ensure!(
            !node.bash("journalctl --all")?.contains(prefix),
            "the journal of {} has a join token",
            node.name()
        );
    }

    ensure_unchanged(&playbook.run("")?, &nodes)?;

    let incarnation = lb1.status()?.incarnation("lb1")?;
    playbook.edit_configuration("10.0.0.100/24\"", "10.0.0.100/24\", \"10.0.0.101/24\"")?;
    playbook.run("")?;
    wait_address(lb1, "10.0.0.101/24")?;
    ensure!(
        lb1.status()?.incarnation("lb1")? == incarnation,
        "the change restarted hamesh"
    );

    playbook.edit_configuration("vrid", "vird")?;
    playbook.ensure_failure("", "vird")?;
    ensure!(
        !lb2.read(CLUSTER_FILE)?.contains("vird"),
        "an invalid configuration was installed"
    );

    ensure_clean_removal(lb1, &before)
}

/// Creates a pair, replaces a host, changes the configuration and upgrades, each with `program`.
pub fn pair_is_maintained(lab: &Fixture, program: &'static str) -> Result<()> {
    let (nodes, mut playbook) = prepare_pair(lab)?;
    playbook.program = program;
    relabel_as_older(&playbook.dir.join("hamesh.deb"))?;

    let notify = format!("notify.master = {{ command = ['/usr/bin/true', '{SECRET}-1'] }}\nvrid");
    playbook.edit_configuration("vrid", &notify)?;
    ensure_invalid_files_are_refused(&playbook)?;
    playbook.run(VERBOSE)?;
    wait_address(&nodes[0], "10.0.0.100/24")?;

    let nodes = replace_second_host(lab, &playbook, nodes)?;
    change_configuration(&playbook, &nodes)?;
    upgrade_package(lab, &playbook, &nodes)?;
    ensure_unchanged(&playbook.run(VERBOSE)?, &nodes)
}

/// Each mistake is in a line with a password.
fn ensure_invalid_files_are_refused(playbook: &Playbook) -> Result<()> {
    for (correct, mistake, phrase) in [
        ("master", "mastre", "unknown key `vip.main.notify.mastre`"),
        ("{ command", "{{ command", "has a Jinja error"),
        ("true', '", "true --password ", "cannot run ***"),
    ] {
        playbook.edit_configuration(correct, mistake)?;
        playbook.ensure_failure(VERBOSE, phrase)?;
        playbook.edit_configuration(mistake, correct)?;
    }
    Ok(())
}

fn replace_second_host(
    lab: &Fixture,
    playbook: &Playbook,
    [lb1, lb2]: [Container; 2],
) -> Result<[Container; 2]> {
    drop(lb2);
    wait_for("the loss of lb2", || {
        let status = lb1.bash("hamesh status --verbose")?;
        ensure_contains(&status, &["lb2: is unreachable", "no standby"])
    })?;
    playbook.ensure_failure(
        "--limit lb1 -e hamesh_health_timeout=1",
        "would not survive a crash: lb2: is unreachable",
    )?;

    let [lb2] = lab.boot(["lb2"])?;
    lb2.bash(&format!(
        "ip -4 address flush dev eth0; ip address add 10.0.0.12/24 dev eth0
         ip route replace default via {GATEWAY}; systemctl start haproxy"
    ))?;
    playbook.connect(&lb2)?;
    playbook.run(VERBOSE)?;

    lb2.bash("hamesh status --wait=30s --check")?;
    Ok([lb1, lb2])
}

fn change_configuration(playbook: &Playbook, nodes: &[Container]) -> Result<()> {
    let original = nodes[0].read(CLUSTER_FILE)?;
    ensure_invalid_files_are_refused(playbook)?;

    // The script fails on both directors, and its output repeats the password.
    playbook.track_script(&format!("/usr/bin/ls /{SECRET}-2"))?;
    playbook.run(&format!("--check {VERBOSE}"))?;
    playbook.ensure_failure(VERBOSE, "Cannot apply cluster.toml")?;
    ensure_configuration(nodes, &original)?;

    playbook.edit_configuration("/usr/bin/ls", "/usr/bin/echo")?;
    playbook.run(VERBOSE)?;
    let changed = fs::read_to_string(playbook.dir.join("cluster.toml"))?;
    ensure_configuration(nodes, &changed)
}

fn upgrade_package(lab: &Fixture, playbook: &Playbook, nodes: &[Container]) -> Result<()> {
    let version = run(Command::new("dpkg-deb")
        .arg("--field")
        .arg(lab.deb())
        .arg("Version"))?;
    fs::copy(lab.deb(), playbook.dir.join("hamesh.deb"))?;
    let output = playbook.run(VERBOSE)?;

    for node in nodes {
        let installed = node.bash("dpkg-query --show --showformat='${Version}' hamesh")?;
        ensure!(
            installed.trim() == version.trim(),
            "{} has version {installed}",
            node.name()
        );
        ensure_contains(&output, &[&format!("{} has restarted", node.name())])?;
    }
    wait_address(&nodes[0], "10.0.0.100/24")
}

/// Gives `deb` the version of a build that precedes every commit.
fn relabel_as_older(deb: &Path) -> Result<()> {
    let script = r#"
        dpkg-deb --raw-extract "$1" "$1.contents"
        sed -i 's/^\(Version: [^~]*\).*/\1~git0.0/' "$1.contents/DEBIAN/control"
        dpkg-deb --build -Zgzip -z1 "$1.contents" "$1"
        rm -r "$1.contents"
    "#;
    run(Command::new("sh").args(["-ec", script, "sh"]).arg(deb)).map(drop)
}

pub fn pair_survives_power_loss(lab: &Fixture) -> Result<()> {
    let (mut nodes, playbook) = set_up_pair(lab)?;
    ensure_unchanged(&playbook.run("")?, &nodes)?;
    ensure_pair_survives_power_loss(&mut nodes)
}

pub fn bad_change_leaves_vip_served(lab: &Fixture) -> Result<()> {
    let (nodes, playbook) = set_up_pair(lab)?;
    let original = nodes[0].read(CLUSTER_FILE)?;

    playbook.edit_configuration("haproxy", "haprxy")?;
    playbook.ensure_failure("", "haprxy")?;

    ensure_configuration(&nodes, &original)?;
    nodes[0].bash("hamesh status --wait=30s --check")?;
    wait_address(&nodes[0], "10.0.0.100/24")
}

pub fn change_without_a_director_is_refused(lab: &Fixture) -> Result<()> {
    let (nodes, playbook) = set_up_pair(lab)?;
    let original = nodes[0].read(CLUSTER_FILE)?;
    playbook.run("--limit lb2")?;

    // The script needs the approval of both directors.
    playbook.track_script("/usr/bin/true")?;
    playbook.ensure_failure("--limit lb2", "omits a director")?;
    playbook.write("inventory.yml", &PAIR_INVENTORY.replace("    lb2:\n", ""))?;
    playbook.ensure_failure("", "omits a director")?;

    playbook.write("inventory.yml", PAIR_INVENTORY)?;
    let output = playbook.run("--check --diff")?;
    ensure_contains(&output, &["cluster.toml would change"])?;
    ensure_configuration(&nodes, &original)?;

    playbook.run("")?;
    let changed = fs::read_to_string(playbook.dir.join("cluster.toml"))?;
    ensure_configuration(&nodes, &changed)
}

pub fn lost_health_fails_the_run(lab: &Fixture) -> Result<()> {
    let (nodes, playbook) = set_up_pair(lab)?;

    // Only lb1 passes the new tracker, so the VIP loses its standby.
    nodes[0].write("/etc/ready", "")?;
    playbook.track_script("/usr/bin/test -e /etc/ready")?;
    playbook.ensure_failure("", "--force")?;
    playbook.ensure_failure(
        "-e hamesh_force=true -e hamesh_health_timeout=1",
        "less healthy than expected",
    )?;

    // The next run loses no health, but the pair still lacks its standby.
    playbook.ensure_failure("-e hamesh_health_timeout=1", "would not survive a crash:")?;
    wait_address(&nodes[0], "10.0.0.100/24")
}

pub fn sets_admin_listen(lab: &Fixture) -> Result<()> {
    let (nodes, playbook) = set_up_pair(lab)?;

    for port in [9746, 9800] {
        playbook.run(&format!("-e hamesh_admin_listen=0.0.0.0:{port}"))?;
        for address in ["10.0.0.11", "10.0.0.12"] {
            lab.client().bash(&format!(
                "curl -fsS --noproxy '*' -o /dev/null http://{address}:{port}/metrics"
            ))?;
        }
    }

    // Neither node has this address.
    playbook.ensure_failure(
        "-e hamesh_admin_listen=10.0.0.99:9746",
        "Cannot set admin.listen",
    )?;
    nodes[0].bash("hamesh status --wait=30s --check")?;
    let output = playbook.run("-e hamesh_admin_listen=0.0.0.0:9800")?;
    ensure_unchanged(&output, &nodes)
}

pub fn check_mode_passes_on_new_hosts(lab: &Fixture) -> Result<()> {
    let nodes = lab.boot(["lb1", "lb2", "lb3"])?;
    let playbook = Playbook::prepare(lab, &nodes)?;
    let options = "--check --diff -e hamesh_admin_listen=0.0.0.0:9746";

    playbook.run(options)?;
    playbook.write("inventory.yml", PAIR_INVENTORY)?;
    playbook.run(options)?;
    ensure_untouched(&nodes)
}

pub fn pair_without_choice_is_refused(lab: &Fixture) -> Result<()> {
    let nodes = lab.boot(["lb1", "lb2"])?;
    let playbook = Playbook::prepare(lab, &nodes)?;
    playbook.write("inventory.yml", "hamesh: { hosts: { lb1: {}, lb2: {} } }")?;

    playbook.ensure_failure("", "set hamesh_pair")?;
    playbook.ensure_failure("-e hamesh_pair=witness", "set hamesh_pair")?;
    playbook.ensure_failure("-e hamesh_pair=power-fencing", "Set hamesh_fencing_options")?;
    ensure_untouched(&nodes)?;

    renumber(lab, &nodes)?;
    playbook.run("-e hamesh_pair=none")?;
    wait_address(&nodes[0], "10.0.0.100/24")
}

fn set_up_pair(lab: &Fixture) -> Result<([Container; 2], Playbook)> {
    let (nodes, playbook) = prepare_pair(lab)?;
    playbook.run("")?;
    Ok((nodes, playbook))
}

/// Boots two new hosts. The VIP tracks HAProxy, and the gateway is the tie-breaker.
fn prepare_pair(lab: &Fixture) -> Result<([Container; 2], Playbook)> {
    let nodes = lab.boot(["lb1", "lb2"])?;
    renumber(lab, &nodes)?;
    add_gateway(lab, &nodes)?;
    for node in &nodes {
        node.bash("systemctl start haproxy")?;
    }

    let playbook = Playbook::prepare(lab, &nodes)?;
    playbook.write("inventory.yml", PAIR_INVENTORY)?;
    playbook.edit_configuration("priority", "track = [{ process = \"haproxy\" }]\npriority")?;
    Ok((nodes, playbook))
}

fn ensure_unchanged(output: &str, nodes: &[Container]) -> Result<()> {
    ensure!(
        output.matches(" changed=0 ").count() == nodes.len(),
        "the repeated run changed a node:\n{output}"
    );
    Ok(())
}

fn ensure_untouched(nodes: &[Container]) -> Result<()> {
    for node in nodes {
        node.bash("test ! -e /var/cache/hamesh.deb; test ! -e /etc/hamesh")?;
    }
    Ok(())
}

/// Checks that all `nodes` run `expected`, and have it in a file that other users cannot read.
fn ensure_configuration(nodes: &[Container], expected: &str) -> Result<()> {
    for node in nodes {
        for text in [node.read(CLUSTER_FILE)?, node.bash("hamesh config show")?] {
            ensure!(text == expected, "{} has:\n{text}", node.name());
        }

        let mode = node.bash(&format!("stat --format=%a {CLUSTER_FILE}"))?;
        ensure!(
            matches!(mode.trim(), "600" | "640"),
            "cluster.toml on {} has mode {mode}",
            node.name()
        );
    }
    Ok(())
}

/// A working copy of the recipe.
struct Playbook {
    dir: PathBuf,
    program: &'static str,
}

impl Playbook {
    fn prepare(lab: &Fixture, nodes: &[Container]) -> Result<Self> {
        let dir = lab.deb().with_file_name("ansible");
        run(Command::new("cp")
            .arg("-r")
            .arg(recipe::source_dir("ansible"))
            .arg(&dir))?;
        fs::copy(lab.deb(), dir.join("hamesh.deb"))?;
        fs::write(dir.join("transport"), TRANSPORT)?;
        fs::set_permissions(dir.join("transport"), Permissions::from_mode(0o755))?;

        let playbook = Self {
            dir,
            program: DEBIAN_RELEASE,
        };
        for node in nodes {
            playbook.connect(node)?;
        }
        Ok(playbook)
    }

    /// Makes [`TRANSPORT`] reach `node` under its name.
    fn connect(&self, node: &Container) -> Result<()> {
        // The `apt` module would parse the machine's package lists in every run, which is slow.
        node.bash("rm -f /var/lib/apt/lists/*Packages*")?;
        self.write(&format!("{}.pid", node.name()), &node.pid()?.to_string())
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.dir.join(name), text)?)
    }

    fn edit_configuration(&self, from: &str, to: &str) -> Result<()> {
        let path = self.dir.join("cluster.toml");
        Ok(fs::write(
            &path,
            fs::read_to_string(&path)?.replace(from, to),
        )?)
    }

    /// Adds `command` to the trackers of the pair's VIP. Its words are separated by spaces.
    fn track_script(&self, command: &str) -> Result<()> {
        self.edit_configuration("track = [", "track = [{ script = 'ready' }, ")?;

        let words: Vec<_> = command.split(' ').collect();
        let section = format!("[track_script.ready]\ncommand = {words:?}\n\n[vip.main]");
        self.edit_configuration("[vip.main]", &section)
    }

    /// Checks that a run with `options` fails, and prints `phrase`.
    fn ensure_failure(&self, options: &str, phrase: &str) -> Result<()> {
        let (status, output) = self.execute(options)?;
        ensure!(
            !status.success(),
            "the run with `{options}` succeeded:\n{output}"
        );
        ensure_contains(&output, &[phrase])
    }

    /// Checks that a run with `options` succeeds and reports no failure, and returns its output.
    fn run(&self, options: &str) -> Result<String> {
        let (status, output) = self.execute(options)?;
        ensure!(
            status.success() && !output.contains("FAILED"),
            "the run with `{options}` reported a failure, and ended with {status}:\n{output}"
        );
        Ok(output)
    }

    /// Runs the page's command with further `options`. Fails if it prints a password.
    fn execute(&self, options: &str) -> Result<(ExitStatus, String)> {
        let command = recipe::commands("ansible", "Run")?.replace(DEBIAN_RELEASE, self.program);
        let script = format!("{} {options} 2>&1", command.trim());
        let result = Command::new("bash")
            .args(["-c", &script])
            .current_dir(&self.dir)
            .env("ANSIBLE_HOME", &self.dir)
            .env("ANSIBLE_SSH_EXECUTABLE", self.dir.join("transport"))
            .env("ANSIBLE_SSH_TRANSFER_METHOD", "piped")
            .env("ANSIBLE_REMOTE_USER", "root")
            .env("ANSIBLE_PIPELINING", "true")
            .env("LC_ALL", "C.UTF-8")
            .output()?;

        let output = String::from_utf8_lossy(&result.stdout).into_owned();
        ensure!(
            !output.contains(SECRET),
            "the run with `{options}` printed a password:\n{output}"
        );
        Ok((result.status, output))
    }
}
