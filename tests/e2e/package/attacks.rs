//! Attacks on an installed node by the daemon's user, by a local user and by a witness instance.

use super::fixture::{Fixture, case, ensure_property};
use super::setup::ensure_exit;
use crate::harness::TestCase;
use anyhow::{Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{PREFIX, VIP};

const UNREACHABLE: i32 = 3;
const NOT_PERMITTED: i32 = 5;

/// Tries to bind each of the node's ports for a minute, and records every success in `/tmp/taken`.
const PORT_THIEF: &str = r#"
use IO::Socket::INET;
my @held;
while (time - $^T < 60) {
    for (["udp", 7112], ["udp", 7113], ["tcp", 9746]) {
        my $socket = IO::Socket::INET->new(Proto => $_->[0], LocalPort => $_->[1]) or next;
        push @held, $socket;
        system("echo $_->[1] >>/tmp/taken");
    }
    select(undef, undef, undef, 0.002);
}"#;

pub fn cases() -> Vec<TestCase> {
    vec![
        case("local_user_cannot_take_a_port", take_ports),
        case("daemons_user_cannot_redirect_root", redirect_root),
        case("witness_instance_cannot_reach_a_director", leave_instance),
    ]
}

fn as_user(user: &str, script: &str) -> String {
    format!(
        "setpriv --reuid $(id -u {user}) --regid $(id -g {user}) --clear-groups sh -ec '{script}'"
    )
}

fn init(node: &Container) -> Result<()> {
    node.bash(&format!("hamesh init --vip {VIP}/{PREFIX}"))
        .map(drop)
}

fn take_ports(lab: &Fixture) -> Result<()> {
    let [lb1] = lab.install(["lb1"])?;
    init(&lb1)?;
    lb1.write("/opt/thief.pl", PORT_THIEF)?;
    lb1.bash("chmod 644 /opt/thief.pl; systemd-run --unit thief --uid nobody perl /opt/thief.pl")?;

    for command in [
        "hamesh upgrade",
        "kill -KILL $(cat /proc/$(systemctl show --value --property MainPID hamesh)/task/*/children)",
        "systemctl kill --signal=KILL hamesh",
        "systemctl restart hamesh",
    ] {
        let incarnation = lb1.status()?.incarnation("lb1")?;
        lb1.bash(command)?;
        wait_for(command, || {
            ensure!(lb1.status()?.incarnation("lb1")? > incarnation);
            ensure_property(&lb1, "ActiveState", "active")
        })?;
        ensure!(lb1.read("/tmp/taken").is_err(), "`{command}` frees a port");
    }
    lab.wait_owner("lb1")?;

    // This also shows that the thief works.
    lb1.bash("systemctl stop hamesh")?;
    wait_for("a stop to free all ports", || {
        ensure!(lb1.read("/tmp/taken")?.lines().count() == 3);
        Ok(())
    })
}

fn redirect_root(lab: &Fixture) -> Result<()> {
    let [lb1, lb2] = lab.install(["lb1", "lb2"])?;
    let as_daemon = |script: &str| as_user("hamesh", &format!("cd /var/lib/hamesh; {script}"));
    let join = || anyhow::Ok(format!("hamesh join {}", lb1.bash("hamesh token")?.trim()));
    init(&lb1)?;
    lb1.bash("chmod 644 /etc/hamesh/cluster.toml")?;
    lb2.bash(&join()?)?;
    let mode = "stat --format %a /etc/hamesh/cluster.toml";
    ensure_exit(&lb2, mode, 0, &["600"])?;

    for command in ["hamesh token", "hamesh reload", "hamesh config show"] {
        ensure_exit(&lb2, &as_daemon(command), NOT_PERMITTED, &["as root"])?;
    }

    let exposed_backup = "hamesh backup /var/lib/hamesh/backup";
    ensure_exit(&lb1, exposed_backup, 1, &["does not trust"])?;

    lb2.bash("systemctl stop hamesh; install -m 640 /etc/hostname /etc/hamesh/secret")?;
    let list_files = "cd /etc/hamesh; ls -lA; sha256sum *";
    let before = lb2.bash(list_files)?;

    let secret = "/etc/hamesh/secret";
    for (file, target, command, error) in [
        ("revisions.json", secret, "backup /root/b", "Permission"),
        ("node.toml", "/dev/zero", "backup /root/b", "not a regular"),
        ("raft.redb", secret, "log", "Permission"),
    ] {
        lb2.bash(&as_daemon(&format!("ln -sf {target} {file}")))?;
        ensure_exit(&lb2, &format!("hamesh {command}"), 1, &[error])?;
    }

    // The next join moves the files of a refused node into `refused-identity`.
    let plant = "echo x >refused; echo x >cluster.toml; ln -s /etc/hamesh refused-identity";
    lb2.bash(&as_daemon(plant))?;
    ensure_exit(&lb2, &join()?, 0, &["former identity", "lb2 is ready"])?;

    let after = lb2.bash(list_files)?;
    ensure!(after == before, "/etc/hamesh has changed:\n{after}");
    Ok(())
}

fn leave_instance(lab: &Fixture) -> Result<()> {
    let [lb1, other] = lab.install(["lb1", "other"])?;
    init(&lb1)?;
    other.bash("hamesh init --vip 10.77.0.200/24")?;
    let token = other.bash("hamesh token --role witness")?;
    lb1.bash(&format!("hamesh join {} --instance shop", token.trim()))?;

    let as_witness = |script: &str| {
        let supervisor = "/proc/$(systemctl show --value --property MainPID hamesh-witness@shop)";
        format!(
            "setpriv --reuid $(stat -c %u {supervisor}) --regid $(stat -c %g {supervisor}) \
             --clear-groups {script}"
        )
    };
    let read_key = as_witness("cat /var/lib/hamesh/ca.key");
    ensure_exit(&lb1, &read_key, 1, &["Permission denied"])?;
    ensure_exit(&lb1, &as_witness("hamesh token"), NOT_PERMITTED, &[])?;

    // The instance's own user still commands its socket.
    lb1.bash("systemctl reload hamesh-witness@shop")?;

    lb1.bash("ln -sf /run/hamesh/hamesh.sock /run/hamesh-witness-shop/hamesh.sock")?;
    let redirected = "hamesh token --config /etc/hamesh/witness-shop.toml";
    ensure_exit(&lb1, redirected, UNREACHABLE, &["is a link"])
}
