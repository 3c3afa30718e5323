//! Resources that are systemd units and OCF agents.

use super::fixture::{Fixture, case, configure, ensure_property, init_cluster, join_cluster};
use super::setup::ensure_exit;
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;

const RESOURCES: &str = r#"resources = [
    { ocf = "heartbeat:symlink", parameters = { link = "/run/current", target = "/etc/hostname" }, interval = "1s" },
    { unit = "app.service", interval = "1s" },
]"#;
/// Records its token, and can only start after the agent.
const UNIT: &str = "[Service]
EnvironmentFile=/run/hamesh-tokens/web.env
ExecStartPre=/usr/bin/test -L /run/current
ExecStart=/bin/sh -c 'echo $$HAMESH_TOKEN >/run/token; exec sleep infinity'
";

const GROUP: &str = r#"track = [{ file = "/run/fault", weight = 0 }]
[[vip.web.resources]]
ocf = "heartbeat:Filesystem"
name = "data"
parameters = { device = "/srv/data", directory = "/srv/mount", fstype = "none", options = "bind" }
interval = "1s"
[[vip.web.resources]]
unit = "app.service"
interval = "1s""#;
/// Starts and stops slowly, and records the time of both. It exits while `/run/crash` exists.
const SLOW_UNIT: &str = "[Unit]
StartLimitIntervalSec=0
[Service]
ExecStartPre=/bin/sh -c 'date +%%s%%N >/run/started; sleep 2'
ExecStart=/bin/sh -c 'while sleep 1.5; do test ! -e /run/crash || exit; done'
ExecStopPost=/bin/sh -c 'test -e /run/crash || sleep 4; date +%%s%%N >/run/stopped'
Restart=always
[Install]
WantedBy=multi-user.target
";

/// Extends its stop to 25 s, and records the times as [`SLOW_UNIT`] does.
const EXTENDING_UNIT: &str = "[Service]
TimeoutSec=4s
NotifyAccess=all
ExecStartPre=/bin/sh -c 'date +%%s%%N >/run/started'
ExecStart=/bin/sleep infinity
ExecStop=/bin/sh -c 'systemd-notify EXTEND_TIMEOUT_USEC=60000000; sleep 25; date +%%s%%N >/run/stopped'
";

pub fn cases() -> Vec<TestCase> {
    let agent = "/usr/lib/ocf/resource.d/heartbeat/symlink";
    vec![
        case("unit_and_ocf_agent_follow_the_vip", follow_the_vip).needs(&[agent]),
        case("slow_unit_never_runs_on_two_directors", slow_unit_runs_once).needs(&[agent]),
        case("extended_stop_delays_the_next_holder", extended_stop).needs(&[agent]),
        case("failing_unit_is_repaired_and_then_moved", failures).needs(&[agent]),
    ]
}

fn follow_the_vip(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, lb3] = lab.install(["lb1", "lb2", "lb3"])?;
    for node in [&lb1, &lb2, &lb3] {
        node.write("/etc/systemd/system/app.service", UNIT)?;
        configure(node, "director", RESOURCES)?;
    }

    // A standby stops a resource that it finds running.
    lb2.bash("ln -s /etc/hostname /run/current")?;
    init_cluster(&lb1)?;
    join_cluster(&lb2, &lb1, "director")?;
    join_cluster(&lb3, &lb1, "director")?;
    wait_running(&lb1)?;
    wait_for("lb2 to stop the agent", || {
        lb2.bash("test ! -L /run/current")
    })?;

    let misspelt = lb1.read("/etc/hamesh/cluster.toml")?.replace("app.", "ap.");
    for director in [&lb1, &lb2, &lb3] {
        director.write("/root/new.toml", &misspelt)?;
        director.bash("hamesh config allow /root/new.toml")?;
    }
    ensure_exit(
        &lb1,
        "hamesh config apply /root/new.toml --dry-run",
        7,
        &["the unit ap.service does not exist", "without a holder"],
    )?;

    lb1.bash("systemctl stop app; rm /run/current")?;
    wait_running(&lb1)?;

    lb1.bash("hamesh reload; hamesh status --wait=50s --check; systemctl stop hamesh")?;
    lb1.bash("test ! -L /run/current && test $(systemctl is-active app) = inactive")?;
    wait_running(&lb2)
}

/// Waits until `node` runs both resources under the current token.
fn wait_running(node: &Container) -> Result<()> {
    wait_for(&format!("the resources on {}", node.name()), || {
        let seen = node.bash("test -L /run/current; systemctl -q is-active app; cat /run/token")?;
        let token = node.status()?.vips.remove(0).token;
        ensure!(
            seen.trim().parse().ok() == token,
            "the unit has {seen}, not {token:?}"
        );
        Ok(())
    })
}

/// Starts two directors and a witness. `group` is [`GROUP`] or a variant, and runs on the first.
fn start_group(lab: &Fixture, group: &str, unit: &str) -> Result<[Container; 3]> {
    let nodes = lab.install(["lb1", "lb2", "witness"])?;
    let [lb1, lb2, witness] = &nodes;
    for director in [lb1, lb2] {
        director.write("/etc/systemd/system/app.service", unit)?;
        director.bash("mkdir -p /srv/data /srv/mount; echo 0 >/run/fault")?;
        configure(director, "director", group)?;
    }
    configure(witness, "witness", group)?;

    init_cluster(lb1)?;
    join_cluster(lb2, lb1, "director")?;
    join_cluster(witness, lb1, "witness")?;
    wait_moved(lb2, lb1)?;
    lb1.bash("hamesh status --wait=50s --check")?;
    Ok(nodes)
}

fn slow_unit_runs_once(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, _witness] = start_group(lab, GROUP, SLOW_UNIT)?;

    lb2.bash("systemctl enable app; systemctl start --no-block app")?;
    wait_status(
        &lb1,
        &["lb2", "is enabled", "found running on this standby"],
    )?;
    ensure_exit(
        &lb2,
        "hamesh config check /etc/hamesh/hamesh.toml",
        0,
        &["systemctl disable app.service"],
    )?;
    lb2.bash("systemctl disable app")?;
    wait_moved(&lb2, &lb1)?;

    // The former holder is still stopping when its successor has the VIP.
    lb1.bash("echo 1 >/run/fault")?;
    ensure_ordered_move(&lb1, &lb2)?;
    lb1.bash("echo 0 >/run/fault")?;
    ensure_ordered_move(&lb2, &lb1)?;

    lb1.bash("hamesh vip move web --to lb2")?;
    ensure_ordered_move(&lb1, &lb2)?;

    // Only the next daemon of lb2 can report that its resources are stopping.
    lb2.bash("kill -STOP $(pgrep -x hamesh-daemon)")?;
    ensure_ordered_move(&lb2, &lb1)?;

    // The stop of the unit takes longer than systemd would otherwise allow hamesh.
    lb1.write(
        "/etc/systemd/system/hamesh.service.d/short.conf",
        "[Service]\nTimeoutStopSec=2s\n",
    )?;
    lb2.bash("hamesh reload; hamesh status --wait=50s --check")?;
    lb1.bash("systemctl daemon-reload; systemctl stop hamesh")?;
    ensure_property(&lb1, "Result", "success")?;
    ensure_ordered_move(&lb1, &lb2)
}

fn extended_stop(lab: &Fixture) -> Result<()> {
    // The sum of the stop timeouts is then 17 s.
    let group = GROUP.replace("name = ", "timeout = \"8s\"\nname = ");
    let [lb1, lb2, _witness] = start_group(lab, &group, EXTENDING_UNIT)?;

    lb1.bash("hamesh vip move web --to lb2")?;
    ensure_ordered_move(&lb1, &lb2)?;

    // After a fault, the VIP moves at once, and only the start of the resources waits.
    lb2.bash("echo 1 >/run/fault")?;
    wait_status(&lb2, &["systemd is still stopping resource app.service"])?;
    ensure_ordered_move(&lb2, &lb1)
}

fn failures(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, _witness] = start_group(lab, GROUP, SLOW_UNIT)?;
    let invocation = || lb1.bash("systemctl show app --value --property=InvocationID");

    // Each restart spans several checks. hamesh would cancel its job.
    lb1.bash("for _ in 1 2 3; do systemctl restart app; done; hamesh status --check")?;

    let unit = "/etc/systemd/system/app.service";
    lb2.bash(&format!("mv {unit} /root; systemctl daemon-reload"))?;
    let first = invocation()?;
    let phrases = ["nothing was moved", "app.service does not exist"];
    ensure_exit(&lb1, "hamesh vip move web --to lb2", 7, &phrases)?;
    ensure!(invocation()? == first, "a refused move restarted the unit");
    lb2.write(unit, SLOW_UNIT)?;
    lb2.bash("systemctl daemon-reload")?;

    lb1.bash("umount --lazy /srv/mount")?;
    wait_for("a restart of the unit", || {
        ensure!(invocation()? != first, "it still uses the old mount");
        Ok(())
    })?;
    wait_moved(&lb2, &lb1)?;
    wait_status(&lb2, &["lb1", "resource data", "recently"])?;

    let refusal = "/etc/systemd/system/app.service.d/refuse.conf";
    lb1.write(refusal, "[Unit]\nRefuseManualStop=yes\n")?;
    lb1.bash("systemctl daemon-reload")?;
    for command in ["vip move web --to lb2", "node drain lb1 --force"] {
        let phrases = ["nothing was moved", "resource app.service: stop failed"];
        ensure_exit(&lb2, &format!("hamesh {command}"), 1, &phrases)?;
        wait_moved(&lb2, &lb1)?;
    }
    lb1.bash(&format!(
        "rm {refusal}; systemctl daemon-reload; hamesh reload"
    ))?;

    lb1.bash("touch /run/crash")?;
    wait_moved(&lb1, &lb2)?;
    wait_status(&lb2, &["lb1", "resource app.service", "repeatedly"])
}

/// Waits until the resources of [`GROUP`] have stopped on `old`, and run on `new`.
fn wait_moved(old: &Container, new: &Container) -> Result<()> {
    wait_for(&format!("the resources only on {}", new.name()), || {
        new.bash("mountpoint -q /srv/mount && systemctl -q is-active app")?;
        old.bash("! mountpoint -q /srv/mount && test -z $(systemctl show app -P Job)")?;
        old.bash("! systemctl -q is-active app").map(drop)
    })
}

/// Waits for a move, and checks that the unit has stopped on `old` before it started on `new`.
fn ensure_ordered_move(old: &Container, new: &Container) -> Result<()> {
    wait_moved(old, new)?;

    let stopped: u128 = old.read("/run/stopped")?.trim().parse()?;
    let started: u128 = new.read("/run/started")?.trim().parse()?;
    ensure!(stopped < started, "{} has started too early", new.name());
    Ok(())
}

/// Waits until the status on `node` contains all `phrases`.
pub fn wait_status(node: &Container, phrases: &[&str]) -> Result<()> {
    wait_for("the problem in the status", || {
        ensure_contains(&node.try_bash("hamesh status")?.stdout, phrases)
    })
}
