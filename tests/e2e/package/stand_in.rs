//! A migrated pair with the tools that surround keepalived: its unit, a role and a check script.

use super::fixture::{Fixture, case, unpack};
use super::migration::{
    KEEPALIVED_CONF, ensure_unit, keepalived_conf, start_pair, under_traffic, write_check,
};
use super::setup::{ensure_exit, next_command};
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::tcp_client::TcpClient;
use hamesh_lab::wait::wait_for;

/// Debian's package, which `tests/run` downloads.
const NEEDRESTART: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/../tools/needrestart.deb");
const NODE_FILE: &str = "/etc/hamesh/hamesh.toml";

/// The usual shape of a public role: write the file, and restart the unit if that has changed it.
const ROLE: &str = "
- hosts: localhost
  gather_facts: false
  tasks:
    - ansible.builtin.copy:
        src: /root/new.conf
        dest: /etc/keepalived/keepalived.conf
        validate: keepalived --config-test --use-file %s
      notify: restart keepalived
    - ansible.builtin.systemd: { name: keepalived, state: started, enabled: true }
  handlers:
    - name: restart keepalived
      ansible.builtin.systemd: { name: keepalived, state: restarted }
";

pub fn cases() -> Vec<TestCase> {
    let pair_programs = ["keepalived", "haproxy", "nft", "killall"];
    vec![
        case(
            "keepalived_unit_controls_a_migrated_node",
            unit_controls_node,
        )
        .needs(&pair_programs),
        case("unchanged_role_and_check_script_work", role_and_script_work)
            .needs(&pair_programs)
            .needs(&["ansible-playbook"]),
        case("members_files_are_merged_under_traffic", files_are_merged).needs(&pair_programs),
        case(
            "upgrade_with_needrestart_moves_no_vip",
            upgrade_moves_no_vip,
        )
        .needs(&pair_programs)
        .needs(&[NEEDRESTART]),
    ]
}

/// A pair that has been migrated and has a witness. lb1 holds the VIP.
struct Site {
    lb1: Container,
    lb2: Container,
    _witness: Container,
    client: TcpClient,
}

impl Site {
    /// `elections` are the lines in which the two files differ.
    fn migrate(lab: &Fixture, elections: [&str; 2]) -> Result<Self> {
        let [lb1, lb2, witness] = lab.install(["lb1", "lb2", "witness"])?;
        let [master, backup] = elections.map(keepalived_conf);
        let client = start_pair(lab, [(&lb1, &master), (&lb2, &backup)])?;

        let migrate = next_command(&lb2, "hamesh migrate")?;
        let output = lb1.bash(&format!("{migrate} --pair witness"))?;
        let join = output.lines().find(|line| line.contains("hamesh join "));
        witness.bash(join.context("no command for the witness")?)?;
        lb1.bash("hamesh status --wait=50s --check")?;
        client.wait_reply_from("lb1")?;

        Ok(Self {
            lb1,
            lb2,
            _witness: witness,
            client,
        })
    }
}

fn wait_output(node: &Container, script: &str, phrases: &[&str]) -> Result<()> {
    wait_for(&format!("`{script}` on {}", node.name()), || {
        ensure_contains(&node.try_bash(script)?.stdout, phrases)
    })
}

fn wait_unit(node: &Container, expected: &str) -> Result<()> {
    wait_for(&format!("keepalived.service to be {expected}"), || {
        ensure_unit(node, "keepalived", expected)
    })
}

fn unit_controls_node(lab: &Fixture) -> Result<()> {
    let mut site = Site::migrate(lab, ["priority 150", "priority 100"])?;
    let Site {
        lb1, lb2, client, ..
    } = &mut site;

    under_traffic(client, "stop the unit", "lb2", || {
        lb1.bash("systemctl stop keepalived")
    })?;
    ensure_unit(lb1, "keepalived", "inactive enabled")?;
    wait_output(lb2, "hamesh status", &["keepalived.service is stopped"])?;

    // The node keeps its vote, and a restart of hamesh does not put it back into service.
    lb1.bash("systemctl restart hamesh")?;
    wait_output(lb1, "hamesh status", &["keepalived.service is stopped"])?;
    ensure_unit(lb1, "keepalived", "inactive enabled")?;
    let events = lb1.bash("hamesh events")?;
    ensure!(!events.contains("reload"), "a start is a reload:\n{events}");
    let nodes = lb2.status()?.nodes;
    ensure!(nodes.iter().all(|node| node.voter), "{nodes:?}");

    // A rejected file neither prevents the return to service, nor ends it.
    let conf = lb1.read(KEEPALIVED_CONF)?;
    let broken = conf.replace("virtual_router_id 51", "");
    lb1.write(KEEPALIVED_CONF, &broken)?;
    under_traffic(client, "start the unit", "lb1", || {
        lb1.bash("systemctl start keepalived")
    })?;
    wait_output(lb1, "hamesh status", &["DEGRADED", "rejected"])?;
    ensure_exit(lb1, "systemctl reload keepalived", 1, &[])?;
    ensure_unit(lb1, "keepalived", "active enabled")?;

    for (priority, reload) in [
        ("151", "systemctl reload keepalived"),
        ("152", "kill -HUP $(cat /run/keepalived.pid)"),
    ] {
        lb1.write(KEEPALIVED_CONF, conf.replace("150", priority))?;
        lb1.bash(reload)?;
        wait_output(
            lb1,
            "hamesh status --verbose",
            &[&format!("lb1 {priority}")],
        )?;
    }

    // The unit follows hamesh, and both return after a reboot.
    lb1.bash("systemctl stop hamesh")?;
    wait_unit(lb1, "failed enabled")?;
    lb1.bash("systemctl start hamesh")?;
    wait_unit(lb1, "active enabled")?;
    client.wait_reply_from("lb1")?;
    lb1.bash("systemctl stop keepalived")?;
    lb1.power_off()?;
    lb1.power_on()?;
    lb1.bash("systemctl start haproxy")?;
    client.wait_reply_from("lb1")?;

    lb2.bash("systemd-run --unit by-hand keepalived --dont-fork --pid /run/by-hand.pid")?;
    wait_output(lb1, "hamesh status", &["keepalived runs beside hamesh"])?;
    lb2.bash("systemctl stop by-hand")?;

    under_traffic(client, "finish the migration", "lb1", || {
        lb1.bash("hamesh migrate --finish")
    })?;
    ensure_exit(lb1, "systemctl start keepalived", 1, &["masked"])?;
    lb1.bash("systemctl restart hamesh; hamesh status --wait=50s --check")?;
    lab.wait_owner("lb1")
}

fn upgrade_moves_no_vip(lab: &Fixture) -> Result<()> {
    let site = Site::migrate(lab, ["priority 150", "priority 100"])?;
    let Site { lb1, client, .. } = &site;
    unpack(lb1, NEEDRESTART)?;

    let observe = || {
        let pids = lb1.bash("systemctl show -P MainPID keepalived hamesh; pgrep -x keepalived")?;
        let log = lb1.bash("journalctl -u keepalived -o cat | grep -i 'entering\\|reload'")?;
        anyhow::Ok((pids, log, lb1.status()?.vips[0].token))
    };
    let before = observe()?;
    let needrestart = "DEBIAN_FRONTEND=noninteractive needrestart -l -r a";

    // The override covers a process that does not follow.
    under_traffic(client, "upgrade without the stand-in", "lb1", || {
        let node_file = lb1.read(NODE_FILE)?;
        lb1.bash("kill -STOP $(cat /run/keepalived.pid)")?;
        lab.install_package(lb1)?;
        lb1.write(NODE_FILE, "typo")?;
        lb1.bash("kill -CONT $(cat /run/keepalived.pid)")?;
        wait_output(
            lb1,
            "journalctl -u keepalived",
            &["keeps the previous version"],
        )?;

        lb1.write(NODE_FILE, node_file)?;
        ensure_contains(
            &lb1.bash(&format!("{needrestart} 2>&1"))?,
            &["deferred", "keepalived"],
        )
    })?;

    under_traffic(client, "upgrade without the override", "lb1", || {
        lab.install_package(lb1)?;
        lb1.bash(&format!(
            "rm /etc/needrestart/conf.d/hamesh.conf; {needrestart}"
        ))
    })?;
    lb1.bash("! ls -l /proc/[0-9]*/exe 2>/dev/null | grep 'hamesh (deleted)'")?;

    lb1.bash("kill -USR1 $(cat /run/keepalived.pid)")?;
    wait_output(lb1, "cat /tmp/keepalived.data", &["VI_1"])?;
    let after = observe()?;
    ensure!(after == before, "{before:?} has become {after:?}");

    under_traffic(client, "stop the unit", "lb2", || {
        lb1.bash("killall keepalived").map(drop)
    })
}

fn role_and_script_work(lab: &Fixture) -> Result<()> {
    let site = Site::migrate(lab, ["priority 150", "priority 100"])?;
    let Site {
        lb1, lb2, client, ..
    } = &site;

    for node in [lb1, lb2] {
        let addresses = "10.77.0.100/24\n10.77.0.101/24";
        let conf = node
            .read(KEEPALIVED_CONF)?
            .replace("10.77.0.100/24", addresses);
        node.write(
            "/root/new.conf",
            format!("global_defs {{\nenable_script_security\nscript_user root\n}}\n{conf}"),
        )?;
        node.write("/root/role.yml", ROLE)?;
        ensure_exit(
            node,
            "LC_ALL=C.UTF-8 ansible-playbook /root/role.yml",
            0,
            &["changed=2"],
        )?;
    }
    client.wait_reply_from("lb1")?;
    wait_output(lb1, "ip address", &["10.77.0.101"])?;
    lb2.bash("! ip address | grep 10.77.0.101")?;

    for stop in ["systemctl stop keepalived", "killall keepalived"] {
        write_check(lb1, &format!("pidof haproxy || {stop}"))?;
        lb1.bash("systemctl stop haproxy")?;
        client.wait_reply_from("lb2")?;
        wait_unit(lb1, "inactive enabled")?;

        lb1.bash("systemctl start haproxy keepalived")?;
        client.wait_reply_from("lb1")?;
    }
    Ok(())
}

fn files_are_merged(lab: &Fixture) -> Result<()> {
    let unicast = |priority, source, peer| {
        format!("priority {priority}\nunicast_src_ip {source}\nunicast_peer {{\n{peer}\n}}")
    };
    let master = unicast(150, "10.77.0.11", "10.77.0.12");
    let backup = unicast(100, "10.77.0.12", "10.77.0.11");
    let site = Site::migrate(lab, [&master, &backup])?;
    let Site {
        lb1, lb2, client, ..
    } = &site;

    let conf = lb2.read(KEEPALIVED_CONF)?;
    lb2.write(KEEPALIVED_CONF, conf.replace("interval 1", "interval 2"))?;
    let install = "hamesh config merge --install";
    ensure_exit(lb2, install, 7, &["edited but not reloaded"])?;
    lb2.bash("systemctl reload keepalived")?;
    ensure_exit(
        lb1,
        install,
        7,
        &["chk_haproxy.interval", "nothing was changed"],
    )?;
    lb2.write(KEEPALIVED_CONF, conf)?;
    lb2.bash("systemctl reload keepalived")?;

    let token = |node: &Container| anyhow::Ok(node.status()?.vips[0].token);
    let before = token(lb1)?;
    lb1.bash("chmod 600 /etc/keepalived/keepalived.conf")?;
    under_traffic(client, "merge the files", "lb1", || {
        lb1.bash(install)?;
        merge_names_foreign_scripts(&site)?;
        lb2.bash(install)
    })?;
    ensure!(token(lb1)? == before, "the VIP has moved");

    let mode = lb1.bash("stat --format %a /etc/hamesh/cluster.toml")?;
    ensure!(mode.trim() == "600", "the private file has become {mode}");

    let merged = lb1.read("/etc/hamesh/cluster.toml")?;
    ensure_contains(&merged, &["lb1 = 150, lb2 = 100", "merged-VI_1.pass"])?;
    ensure!(
        lb2.read("/etc/hamesh/cluster.toml")? == merged,
        "the files differ"
    );

    let changed = merged.replace("lb2 = 100", "lb2 = 200").replace(
        "\"10.77.0.100/24\"",
        "\"10.77.0.100/24\", \"10.77.0.101/24\"",
    );
    lb2.write("/root/new.toml", changed)?;
    lb2.bash("hamesh config apply /root/new.toml")?;
    client.wait_reply_from("lb2")?;

    report_edit_of_the_unused_file(&site)?;
    ensure_exit(
        lb2,
        "hamesh migrate --rollback",
        7,
        &[
            "risk: 10.77.0.101 would no longer be served",
            "would have two owners",
            "--force",
        ],
    )?;
    lb2.bash("echo typo >>/etc/hamesh/cluster.toml")?;
    ensure_exit(lb2, "hamesh migrate --rollback", 7, &["cannot compare"])?;
    lb2.bash("hamesh migrate --rollback --force")?;
    ensure_unit(lb2, "keepalived", "active enabled")?;
    let left = lb2.bash("touch /etc/hamesh/own.pass; dpkg --purge hamesh >&2; ls /etc/hamesh")?;
    ensure!(left == "own.pass\n", "left after the purge:\n{left}");

    lb1.bash("systemd-run keepalived --dont-fork --pid /run/by-hand.pid")?;
    wait_output(lb1, "hamesh status", &["keepalived runs beside hamesh"])
}

/// lb1 uses a merged file, and lb2 its keepalived.conf.
fn merge_names_foreign_scripts(Site { lb1, lb2, .. }: &Site) -> Result<()> {
    let file = "/etc/hamesh/cluster.toml";
    let honest = lb1.read(file)?;
    let script = "[track_script.foreign]\ncommand = ['/bin/true', 'injected']\n";
    lb1.write(file, honest.clone() + script)?;
    lb1.bash("hamesh reload")?;

    let warning = lb2.bash("hamesh config merge 2>&1 >/dev/null")?;
    ensure_contains(&warning, &[r#"run ["/bin/true", "injected"] as root"#])?;

    lb1.write(file, honest)?;
    lb1.bash("hamesh reload").map(drop)
}

/// lb2 holds the VIP, and uses a merged file.
fn report_edit_of_the_unused_file(site: &Site) -> Result<()> {
    let Site { lb2, client, .. } = site;
    lb2.bash(&format!("echo '# edited' >>{KEEPALIVED_CONF}"))?;
    wait_output(lb2, "hamesh status", &["reads only cluster.toml"])?;

    for (verb, code) in [("reload", 1), ("restart", 0)] {
        ensure_exit(lb2, &format!("systemctl {verb} keepalived"), code, &[])?;
        wait_unit(lb2, "active enabled")?;
        client.wait_reply_from("lb2")?;
    }

    wait_output(lb2, "hamesh status", &["reads only cluster.toml"])?;

    lb2.bash("touch /etc/hamesh/cluster.toml; systemctl reload keepalived")?;
    lb2.bash("hamesh status --wait=50s --check").map(drop)
}
