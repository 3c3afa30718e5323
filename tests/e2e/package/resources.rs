//! Resources that are systemd units and OCF agents.

use super::fixture::{Fixture, case, configure, init_cluster, join_cluster};
use super::setup::ensure_exit;
use crate::harness::TestCase;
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

pub fn cases() -> Vec<TestCase> {
    let agent = "/usr/lib/ocf/resource.d/heartbeat/symlink";
    vec![case("unit_and_ocf_agent_follow_the_vip", follow_the_vip).needs(&[agent])]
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

    lb1.bash("hamesh status --wait=50s --check; systemctl stop hamesh")?;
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
