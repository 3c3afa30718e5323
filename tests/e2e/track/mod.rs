//! Tracked scripts, files, interfaces, processes and BFD sessions: a failure moves the VIP, and
//! recovery moves it back.

mod address_device;
mod bfd;
mod hotplug;
mod proxies;

use crate::harness::{TestCase, report_latency};
use crate::testbed::{LB1, Testbed, UPLINK, UPLINK_PEER, add_uplink, base_config, ip, network};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{holds_for, wait_for, wait_until};
use std::fmt::Display;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Lowers the priority of lb1 from 200 to 140, below the 150 of lb2.
const PENALTY: i32 = -60;
/// A script timeout that no test reaches.
const LONG_TIMEOUT: &str = "600s";
const DOWN_DELAY: Duration = Duration::from_secs(5);
const FLAP_LENGTH: Duration = Duration::from_millis(300);

pub fn cases() -> Vec<TestCase> {
    let mut cases = vec![
        TestCase::new(
            "track::failing_script_causes_fault",
            failing_script_causes_fault,
        )
        .needs_root(),
        TestCase::new(
            "track::file_value_lowers_priority",
            file_value_lowers_priority,
        ),
        TestCase::new(
            "track::script_without_interpreter_line_runs",
            script_without_interpreter_line_runs,
        )
        .full()
        .needs_root(),
        TestCase::new("track::hung_script_times_out", hung_script_times_out)
            .full()
            .needs_root(),
        TestCase::new(
            "track::reload_changes_script_weight",
            reload_changes_script_weight,
        )
        .full()
        .needs_root(),
        TestCase::new(
            "track::restart_keeps_vip_and_kills_hung_script",
            restart_keeps_vip_and_kills_hung_script,
        )
        .full()
        .needs_root(),
        TestCase::new(
            "track::carrier_loss_counts_after_down_delay",
            carrier_loss_counts_after_down_delay,
        )
        .full()
        .needs(&["ip"]),
        TestCase::new(
            "track::process_exit_lowers_priority",
            process_exit_lowers_priority,
        )
        .full(),
        TestCase::new(
            "track::deleted_static_address_and_route_are_restored",
            deleted_static_address_and_route_are_restored,
        )
        .full()
        .needs(&["ip"]),
    ];
    cases.extend(address_device::cases());
    cases.extend(bfd::cases());
    cases.extend(hotplug::cases());
    cases.extend(proxies::cases());
    cases
}

fn failing_script_causes_fault(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &script_config(0, LONG_TIMEOUT))?;
    let marker = bed.host(LB1).dir().join("run/fail");
    fs::write(&marker, "")?;
    bed.wait_failover("lb2", "failover after a tracked script fails")?;
    bed.wait_state(
        LB1,
        "FAULT",
        &["FAULT, script check is down (exit status: 1)"],
    )?;
    fs::remove_file(marker)?;
    bed.wait_failover("lb1", "failback after a tracked script recovers")?;
    bed.ensure_never_two_owners()
}

fn script_without_interpreter_line_runs(dir: &Path) -> Result<()> {
    let script = dir.join("check");
    fs::write(&script, "test ! -e /run/fail\n")?;
    fs::set_permissions(&script, PermissionsExt::from_mode(0o755))?;
    let track = format!(
        "track = [{{ script = \"check\" }}]\n[track_script.check]\ncommand = [{script:?}]\n"
    );
    let bed = Testbed::form(network(dir)?, &(base_config(VrrpVariant::V3) + &track))?;
    fs::write(bed.host(LB1).dir().join("run/fail"), "")?;
    bed.wait_state(LB1, "FAULT", &["script check is down (exit status: 1)"])?;
    bed.ensure_never_two_owners()
}

fn file_value_lowers_priority(dir: &Path) -> Result<()> {
    let bed = Testbed::form(
        network(dir)?,
        &(base_config(VrrpVariant::V3) + "track = [{ file = \"penalty\" }]\n"),
    )?;
    let file = bed.host(LB1).dir().join("penalty");
    fs::write(&file, format!("{PENALTY}\n"))?;
    bed.wait_failover("lb2", "failover after a tracked file lowers the priority")?;
    bed.wait_state(LB1, "BACKUP", &["lb1 140", "is -60, priority -60"])?;
    fs::remove_file(file)?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn hung_script_times_out(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &script_config(0, "2s"))?;
    let marker = bed.host(LB1).dir().join("run/hang");
    fs::write(&marker, "")?;
    bed.topology.wait_owner("lb2")?;
    bed.wait_state(LB1, "FAULT", &["killed after a timeout of 2s"])?;
    fs::remove_file(marker)?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn reload_changes_script_weight(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &script_config(0, LONG_TIMEOUT))?;
    let since = Instant::now();
    bed.reload_all(&script_config(PENALTY, LONG_TIMEOUT).replace("300ms", "200ms"))?;
    bed.ensure_keeps_vip("lb1", since)?;
    let marker = bed.host(LB1).dir().join("run/fail");
    fs::write(&marker, "")?;
    bed.topology.wait_owner("lb2")?;
    bed.wait_state(LB1, "BACKUP", &["lb1 140"])?;
    fs::remove_file(marker)?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn restart_keeps_vip_and_kills_hung_script(dir: &Path) -> Result<()> {
    let mut bed = Testbed::form(network(dir)?, &script_config(PENALTY, LONG_TIMEOUT))?;
    let run_dir = bed.host(LB1).dir().join("run");
    fs::write(run_dir.join("hang"), "")?;
    let pid: u32 = wait_for("the script to hang", || {
        Ok(fs::read_to_string(run_dir.join("hung.pid"))?
            .trim()
            .parse()?)
    })?;
    fs::remove_file(run_dir.join("hang"))?;

    let since = Instant::now();
    report_latency(
        "restart in place with a hung track script",
        bed.cluster.restart(LB1)?,
    );
    bed.ensure_keeps_vip("lb1", since)?;
    wait_until("the hung script to be killed and reaped", || {
        !Path::new(&format!("/proc/{pid}")).exists()
    })?;

    fs::write(run_dir.join("fail"), "")?;
    bed.topology
        .wait_owner("lb2")
        .context("tracking after the restart")?;
    bed.ensure_never_two_owners()
}

fn carrier_loss_counts_after_down_delay(dir: &Path) -> Result<()> {
    const REASON: &str = "interface uplink is down";
    let options = format!(
        r#"track = [{{ interface = "{UPLINK}", weight = {PENALTY} }}]
[interface.{UPLINK}]
down_delay = "{}s"
up_delay = "0s"
"#,
        DOWN_DELAY.as_secs()
    );
    let bed = start_with_uplinks(dir, &options)?;
    let set_carrier = |up| bed.host(LB1).set_link_up(UPLINK_PEER, up);

    let flapped = Instant::now();
    set_carrier(false)?;
    sleep(FLAP_LENGTH);
    set_carrier(true)?;
    holds_for(DOWN_DELAY, || {
        ensure!(
            !bed.cluster.status_text(LB1, &[])?.contains(REASON),
            "a short flap counted as a failure"
        );
        Ok(())
    })?;
    bed.ensure_keeps_vip("lb1", flapped)?;

    let lost = Instant::now();
    set_carrier(false)?;
    bed.topology.wait_owner("lb2")?;
    ensure!(
        lost.elapsed() >= DOWN_DELAY,
        "the VIP moved before down_delay had passed"
    );
    bed.wait_state(LB1, "BACKUP", &[REASON])?;
    set_carrier(true)?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn process_exit_lowers_priority(dir: &Path) -> Result<()> {
    const NAME: &str = "hamesh-agent";
    let config = base_config(VrrpVariant::V3);
    let bed = Testbed::form(network(dir)?, &config)?;
    let program = dir.join(NAME);
    fs::copy("/bin/sleep", &program)?;
    let start_agent = || bed.host(LB1).start(NAME, &program, &["600".into()], &[]);
    let mut agent = start_agent()?;

    // All hosts share one PID namespace, so only lb1 tracks the process.
    let since = Instant::now();
    bed.reload(
        LB1,
        &format!("{config}track = [{{ process = \"{NAME}\", weight = {PENALTY} }}]\n"),
    )?;
    bed.ensure_keeps_vip("lb1", since)?;
    agent.kill()?;
    bed.wait_failover("lb2", "failover after a tracked process exits")?;
    bed.wait_state(LB1, "BACKUP", &[NAME])?;
    let _agent = start_agent()?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn deleted_static_address_and_route_are_restored(dir: &Path) -> Result<()> {
    const ADDRESS: &str = "10.88.0.1";
    const ROUTE: &str = "10.89.0.0/16";
    let options = format!(
        r#"[static.lb1]
addresses = ["{ADDRESS}/24 dev {UPLINK}"]
routes = ["{ROUTE} via 10.88.0.2 dev {UPLINK}"]
"#
    );
    let mut bed = start_with_uplinks(dir, &options)?;
    let host = bed.host(LB1).clone();
    let ensure_present = |expected: bool| {
        let (address, route) = (
            has_address(&host, UPLINK, ADDRESS)?,
            ip(&host, "route")?.contains(ROUTE),
        );
        ensure!(
            address == expected && route == expected,
            "address present: {address}, route present: {route}"
        );
        Ok(())
    };
    wait_for("the static address and route", || ensure_present(true))?;
    bed.cluster.restart(LB1)?;
    ensure_present(true).context("after a restart in place")?;
    ip(&host, &format!("route del {ROUTE}"))?;
    ip(&host, &format!("address flush dev {UPLINK}"))?;
    wait_for("the static address and route to be restored", || {
        ensure_present(true)
    })?;
    bed.cluster.stop(LB1)?;
    ensure_present(false).context("after a stop")
}

/// Tracks a script that hangs if its host has `/run/hang`, and fails if it has `/run/fail`. Weight
/// 0 means FAULT.
fn script_config(weight: i32, timeout: &str) -> String {
    let base = base_config(VrrpVariant::V3);
    format!(
        r#"{base}track = [{{ script = "check", weight = {weight} }}]
[track_script.check]
command = ["/bin/sh", "-c", "if [ -e /run/hang ]; then echo $$ > /run/hung.pid; sleep 600; fi; [ ! -e /run/fail ]"]
interval = "300ms"
timeout = "{timeout}"
fall = 2
rise = 2
"#
    )
}

fn start_with_uplinks(dir: &Path, options: &str) -> Result<Testbed> {
    let topology = network(dir)?;
    topology
        .directors
        .iter()
        .try_for_each(|director| add_uplink(&director.host))?;
    Testbed::form(topology, &(base_config(VrrpVariant::V3) + options))
}

fn has_address(host: &Host, interface: &str, address: impl Display) -> Result<bool> {
    Ok(ip(host, &format!("-4 address show dev {interface}"))?.contains(&format!(" {address}/")))
}

fn wait_address(host: &Host, interface: &str, address: impl Display) -> Result<()> {
    let expected = format!("{address} on {interface} of {}", host.name());
    wait_until(&expected, || {
        matches!(has_address(host, interface, &address), Ok(true))
    })
}

fn wait_address_removed(host: &Host, interface: &str, address: impl Display) -> Result<()> {
    let expected = format!(
        "the removal of {address} from {interface} of {}",
        host.name()
    );
    wait_until(&expected, || {
        matches!(has_address(host, interface, &address), Ok(false))
    })
}
