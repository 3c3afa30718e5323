//! The replacement that `config check` advises for a script that stops keepalived releases the VIP
//! under both daemons.

use crate::harness::{TestCase, hamesh};
use crate::testbed::{DIRECTORS, LB1, Testbed, ensure_contains, network};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::Cluster;
use hamesh_lab::host::Host;
use hamesh_lab::topology::{PRIORITIES, Topology};
use hamesh_lab::wait::TIMEOUT;
use hamesh_lab::{LAN_NIC, PREFIX, VIP, VRID, keepalived};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The weight is too small for `exit 1` to cause a failover. The script belongs to another user, as
/// many real ones do.
const CHECK: &str = "#!/bin/sh\n[ -e /run/fail ] && kill $(cat /run/keepalived.pid)\nexit 0\n";
const CHECK_WEIGHT: i32 = -2;
const OTHER_USER: u32 = 65534;

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "track::advised_replacement_releases_vip",
            advised_replacement_releases_vip,
        )
        .needs_root(),
        TestCase::new(
            "track::advised_replacement_releases_vip_under_keepalived",
            works_under_keepalived,
        )
        .full()
        .needs_root()
        .needs(&["keepalived"]),
    ]
}

fn advised_replacement_releases_vip(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    write_configs(&topology)?;
    let bed = Testbed::new(topology, "lb1", |topology| {
        let mut cluster = Cluster::configure(topology, hamesh(), "[lease]\nprofile = \"wan\"\n")?;
        for host in topology.directors.iter().map(|director| &director.host) {
            let file = host.dir().join("hamesh.toml");
            let source = format!(
                "[node]\nkeepalived_config = {:?}",
                keepalived::config_path(host)
            );
            fs::write(&file, fs::read_to_string(&file)?.replace("[node]", &source))?;
        }
        cluster.init_and_join(&mut |_| {})?;
        Ok(cluster)
    })?;
    bed.wait_state(LB1, "MASTER", &[])?;
    let node_file = bed.cluster.config_file(LB1);
    let check = || {
        bed.host(LB1).output(
            hamesh(),
            &["config", "check", &node_file.to_string_lossy()],
            TIMEOUT,
        )
    };
    ensure_contains(&check()?, &["the script stops keepalived", "check.sh:2:"])?;
    let status = bed.cluster.status_text(LB1, &[])?;
    ensure!(
        !status.contains("the script stops"),
        "the daemon has scanned the script:\n{status}"
    );

    follow_advice(bed.host(LB1))?;
    bed.cluster.command(LB1, &["reload"])?;
    let warnings = check()?;
    ensure!(
        !warnings.contains("the script stops"),
        "the warning remains:\n{warnings}"
    );
    fail_and_recover(&bed.topology)?;
    bed.ensure_never_two_owners()
}

fn works_under_keepalived(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    write_configs(&topology)?;
    follow_advice(&topology.directors[LB1].host)?;
    let program = keepalived::program()?;
    let start = |index: usize| keepalived::run_vrrp_only(&topology.directors[index].host, &program);
    let _daemons = DIRECTORS
        .into_iter()
        .map(start)
        .collect::<Result<Vec<_>>>()?;
    topology.wait_owner("lb1")?;
    fail_and_recover(&topology)
}

fn write_configs(topology: &Topology) -> Result<()> {
    for (host, priority) in topology
        .directors
        .iter()
        .map(|director| &director.host)
        .zip(PRIORITIES)
    {
        let script = host.dir().join("check.sh");
        fs::write(&script, CHECK)?;
        fs::set_permissions(&script, PermissionsExt::from_mode(0o755))?;
        std::os::unix::fs::chown(&script, Some(OTHER_USER), None)?;
        let config = format!(
            "vrrp_script alive {{
    script {script:?}
    user root
    timeout 60
    weight {CHECK_WEIGHT}
}}
vrrp_instance web {{
    interface {LAN_NIC}
    virtual_router_id {VRID}
    priority {priority}
    virtual_ipaddress {{
        {VIP}/{PREFIX}
    }}
    track_script {{
        alive
    }}
}}
"
        );
        fs::write(keepalived::config_path(host), config)?;
    }
    Ok(())
}

/// Edits the script and `keepalived.conf` with the text that `config check` prints.
fn follow_advice(host: &Host) -> Result<()> {
    let file = keepalived::config_path(host);
    let check = || {
        host.output(
            hamesh(),
            &["config", "check", &file.to_string_lossy()],
            TIMEOUT,
        )
    };
    let advice = check()?;
    ensure_contains(&advice, &["check.sh:2:"])?;
    let between = |start: &str, end: &str| {
        let text = advice
            .split_once(start)
            .and_then(|(_, rest)| rest.split_once(end));
        text.map(|(text, _)| text.trim())
            .with_context(|| format!("`{start}` is missing from:\n{advice}"))
    };
    let line = between("replace the line with:", "Then add")?;
    fs::write(
        host.dir().join("check.sh"),
        CHECK.replace(CHECK.lines().nth(1).context("line 2")?, line),
    )?;
    let (definition, reference) = (
        between("above the instances:", "and this")?,
        between("each `vrrp_instance`:", "This")?,
    );
    let config = fs::read_to_string(&file)?
        .replace("track_script {", &format!("{reference}\ntrack_script {{"));
    fs::write(&file, format!("{definition}\n{config}"))?;
    let remaining = check()?;
    ensure!(
        !remaining.contains("vrrp-fault"),
        "the advice did not remove the warning:\n{remaining}"
    );
    Ok(())
}

fn fail_and_recover(topology: &Topology) -> Result<()> {
    let host = &topology.directors[LB1].host;
    host.bash("touch /run/fail")?;
    topology.wait_owner("lb2")?;
    host.bash("rm /run/fail")?;
    // A run of the script that has already seen /run/fail can undo the first attempt.
    hamesh_lab::wait::wait_for("lb1 to return to service", || {
        host.bash(&format!(
            "echo 0 > /run/vrrp-fault; ip address show | grep -qF {VIP}/"
        ))
    })?;
    topology.wait_owner("lb1")
}
