//! Notify scripts, FIFO lines and mail, compared with those of a real keepalived.

mod resources;
mod smtp;

use crate::harness::{TestCase, report_latency};
use crate::testbed::{
    FifoReader, LB1, LB2, Testbed, UPLINK, UPLINK_PEER, add_uplink, base_config, ensure_contains,
    network,
};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::keepalived;
use hamesh_lab::topology::Topology;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{TIMEOUT, wait_for, wait_until};
use hamesh_lab::{LAN_NIC, PREFIX, VIP, VRID};
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use smtp::SmtpServer;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// Appends `<argument>... token` to `/run/calls`, in one write because keepalived runs scripts
/// concurrently. Hangs instead, once, if `/run/hang` exists.
const SCRIPT: &str = r#"#!/bin/sh
if [ -e /run/hang ]; then rm /run/hang; sleep 600; fi
line=$(printf '<%s>' "$@")
echo "$line ${HAMESH_TOKEN:-none}" >>/run/calls
"#;

/// The states of a router that starts, goes through [`Recorder::run_transitions`], and stops.
const STATES: [&str; 6] = ["BACKUP", "MASTER", "FAULT", "BACKUP", "MASTER", "STOP"];

pub fn cases() -> Vec<TestCase> {
    let mut cases = vec![
        TestCase::new(
            "notify::scripts_fifo_and_mail_match_keepalived",
            scripts_fifo_and_mail_match_keepalived,
        )
        .needs(&["ip", "keepalived"])
        .needs_root(),
        TestCase::new(
            "notify::hung_script_blocks_neither_lease_nor_stop",
            hung_script_blocks_neither_lease_nor_stop,
        )
        .full()
        .needs(&["ip"])
        .needs_root(),
        TestCase::new(
            "notify::restart_in_place_skips_startup_script",
            restart_in_place_skips_startup_script,
        )
        .full()
        .needs(&["ip"])
        .needs_root(),
    ];
    cases.extend(resources::cases());
    cases
}

fn scripts_fifo_and_mail_match_keepalived(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let mut reference = record_keepalived(&topology)?;
    let (mut bed, [mut lb1, lb2, _lb3]) = start(topology)?;

    // Record a start into an existing cluster, not the founding of one.
    bed.cluster.stop(LB1)?;
    lb1.wait_calls("<STOP>", 1)?;
    lb1.clear()?;
    bed.cluster.start(LB1, &[])?;
    lb1.run_transitions(|| bed.topology.wait_owner("lb2"))?;
    let expected_mail = reference.state_mail();
    wait_for(
        &format!("the mail that keepalived sent, {expected_mail:#?}"),
        || {
            ensure!(
                lb1.state_mail().ends_with(&expected_mail),
                "received {:#?}",
                lb1.state_mail()
            );
            Ok(())
        },
    )?;
    bed.cluster.stop(LB1)?;
    lb1.wait_calls("<STOP>", 1)?;

    let (generic, specific): (Vec<_>, Vec<_>) = lb1
        .calls()
        .into_iter()
        .partition(|call| call.starts_with("<any>"));
    let expected = STATES.map(|state| format!("<any><x><INSTANCE><web><{state}><200>"));
    ensure!(generic == expected, "the `any` script received {generic:?}");
    let expected = [
        "<startup>",
        "<backup>",
        "<master><a b>",
        "<fault>",
        "<backup>",
        "<master><a b>",
        "<stop>",
        "<shutdown><x y>",
    ];
    ensure!(
        specific == expected,
        "the other scripts received {specific:?}"
    );

    // keepalived does not wait for one script before it starts the next. Its FIFO has the order.
    let (mut actual, mut expected) = (lb1.calls(), reference.calls());
    actual.sort();
    expected.sort();
    ensure!(
        actual == expected,
        "hamesh passed {actual:?}, keepalived passed {expected:?}"
    );
    let (actual, expected) = (lb1.fifo.read()?, reference.fifo.read()?);
    ensure!(
        actual == expected,
        "hamesh wrote\n{actual}keepalived wrote\n{expected}"
    );

    let tokens = lb1.master_tokens();
    ensure!(
        tokens.len() == 2,
        "lb1 was MASTER twice, with tokens {tokens:?}"
    );
    wait_for(&format!("a token of lb2 between {tokens:?}"), || {
        let interim = lb2.master_tokens();
        ensure!(
            interim
                .iter()
                .any(|&token| tokens[0] < token && token < tokens[1]),
            "lb2 had {interim:?}"
        );
        Ok(())
    })?;
    bed.ensure_never_two_owners()
}

fn hung_script_blocks_neither_lease_nor_stop(dir: &Path) -> Result<()> {
    let (mut bed, [_lb1, lb2, _lb3]) = start(network(dir)?)?;
    lb2.wait_calls("<BACKUP>", 1)?;
    let marker = bed.host(LB2).dir().join("run/hang");
    fs::write(&marker, "")?;
    bed.cluster.stop(LB1)?;
    wait_until("the script to hang", || !marker.exists())?;
    bed.topology.wait_owner("lb2")?;
    bed.ensure_keeps_vip("lb2", Instant::now())?;
    bed.wait_state(LB2, "MASTER", &[])?;

    // The script and `notify.timeout` both last far longer than `stop` waits.
    let stopping = Instant::now();
    bed.cluster.stop(LB2)?;
    report_latency("stop with a hung notify script", stopping.elapsed());
    lb2.wait_calls("<STOP>", 1)?;
    bed.cluster.start(LB1, &[])?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn restart_in_place_skips_startup_script(dir: &Path) -> Result<()> {
    let (mut bed, [lb1, _lb2, _lb3]) = start(network(dir)?)?;
    bed.cluster.stop(LB1)?;
    bed.cluster.start(LB1, &[])?;
    lb1.wait_calls("<startup>", 2)?;
    bed.topology.wait_owner("lb1")?;
    bed.cluster.restart(LB1)?;
    ensure!(
        lb1.count_calls("<startup>") == 2,
        "expected one startup call per start: {:?}",
        lb1.calls()
    );
    bed.ensure_never_two_owners()
}

/// Records the notifications of one host.
struct Recorder {
    host: Host,
    fifo: FifoReader,
    smtp: SmtpServer,
}

impl Recorder {
    /// Creates the FIFO, the mail server and the tracked interface that both configurations use.
    fn install(host: &Host) -> Result<Self> {
        add_uplink(host)?;
        let path = host.dir().join("run/events.fifo");
        mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR).context("creating the FIFO")?;
        Ok(Self {
            host: host.clone(),
            fifo: FifoReader::open(&path)?,
            smtp: SmtpServer::start(host)?,
        })
    }

    fn script_log(&self) -> String {
        fs::read_to_string(self.host.dir().join("run/calls")).unwrap_or_default()
    }

    /// The arguments of each script call, in order.
    fn calls(&self) -> Vec<String> {
        self.script_log()
            .lines()
            .filter_map(|line| Some(line.rsplit_once(' ')?.0.to_owned()))
            .collect()
    }

    fn count_calls(&self, argument: &str) -> usize {
        self.calls()
            .iter()
            .filter(|call| call.contains(argument))
            .count()
    }

    fn wait_calls(&self, argument: &str, count: usize) -> Result<()> {
        wait_for(
            &format!(
                "{count} script calls with {argument} on {}",
                self.host.name()
            ),
            || {
                ensure!(
                    self.count_calls(argument) >= count,
                    "calls so far: {:?}",
                    self.calls()
                );
                Ok(())
            },
        )
    }

    fn master_tokens(&self) -> Vec<u64> {
        let log = self.script_log();
        let calls = log.lines().filter(|line| line.starts_with("<master>"));
        calls
            .filter_map(|line| line.rsplit_once(' ')?.1.parse().ok())
            .collect()
    }

    /// The mail subjects, except for STOP: keepalived exits before it delivers that mail.
    fn state_mail(&self) -> Vec<String> {
        self.smtp
            .subjects()
            .into_iter()
            .filter(|subject| !subject.ends_with("Stopping"))
            .collect()
    }

    /// Discards the script calls and FIFO lines recorded so far.
    fn clear(&mut self) -> Result<()> {
        fs::remove_file(self.host.dir().join("run/calls"))?;
        self.fifo.clear()
    }

    /// Waits for MASTER, lowers and restores the priority, then causes a FAULT that lasts until
    /// `during_fault` returns.
    fn run_transitions(&mut self, during_fault: impl FnOnce() -> Result<()>) -> Result<()> {
        self.wait_calls("<MASTER>", 1)?;
        for (carrier, line) in [
            (false, "MASTER_PRIORITY 180\n"),
            (true, "MASTER_PRIORITY 200\n"),
        ] {
            self.host.set_link_up(UPLINK_PEER, carrier)?;
            wait_for("the priority change", || {
                ensure_contains(self.fifo.read()?, &[line])
            })?;
        }
        self.host.set_link_up(LAN_NIC, false)?;
        self.wait_calls("<FAULT>", 1)?;
        during_fault()?;
        self.host.set_link_up(LAN_NIC, true)?;
        self.wait_calls("<MASTER>", 2)
    }
}

fn write_script(dir: &Path) -> Result<PathBuf> {
    let path = dir.join("notify.sh");
    fs::write(&path, SCRIPT)?;
    fs::set_permissions(&path, Permissions::from_mode(0o755))?;
    Ok(path)
}

/// Starts the cluster with a recorder on each director.
fn start(topology: Topology) -> Result<(Testbed, [Recorder; 3])> {
    let config = format!(
        r#"{base}track = [{{ interface = "{UPLINK}", weight = -20 }}]
[vip.web.notify]
master = {{ command = ["{script}", "master", "a b"] }}
backup = {{ command = ["{script}", "backup"] }}
fault = {{ command = ["{script}", "fault"] }}
stop = {{ command = ["{script}", "stop"] }}
any = {{ command = ["{script}", "any", "x"] }}
priority_changes = true
mail = true
[notify]
timeout = "600s"
mail = {{ to = ["noc@example.org"], from = "lb@example.org", name = "lb", server = "{smtp}" }}
fifo = [{{ path = "/run/events.fifo" }}]
startup = {{ command = ["{script}", "startup"] }}
shutdown = {{ command = ["{script}", "shutdown", "x y"] }}
"#,
        base = base_config(VrrpVariant::V3),
        script = write_script(&topology.dir)?.display(),
        smtp = smtp::ADDRESS,
    );
    let [lb1, lb2, lb3] =
        std::array::from_fn(|director| Recorder::install(&topology.directors[director].host));
    let recorders = [lb1?, lb2?, lb3?];
    Ok((Testbed::form(topology, &config)?, recorders))
}

/// Takes keepalived through [`STATES`], alone on the LAN.
fn record_keepalived(topology: &Topology) -> Result<Recorder> {
    let host = &topology.peer;
    let config = format!(
        r#"global_defs {{
    router_id lb
    vrrp_version 3
    script_user root
    enable_script_security
    vrrp_notify_fifo /run/events.fifo
    vrrp_notify_priority_changes true
    smtp_server {smtp_host} {smtp_port}
    notification_email {{
        noc@example.org
    }}
    notification_email_from lb@example.org
    startup_script "{script} startup"
    shutdown_script "{script} shutdown 'x y'"
}}
vrrp_instance web {{
    state BACKUP
    interface {LAN_NIC}
    virtual_router_id {VRID}
    priority 200
    advert_int 0.2
    smtp_alert
    track_interface {{
        {UPLINK} weight -20
    }}
    virtual_ipaddress {{
        {VIP}/{PREFIX}
    }}
    notify_master "{script} master 'a b'"
    notify_backup "{script} backup"
    notify_fault "{script} fault"
    notify_stop "{script} stop"
    notify "{script} any x"
}}
"#,
        script = write_script(host.dir())?.display(),
        smtp_host = smtp::ADDRESS.ip(),
        smtp_port = smtp::ADDRESS.port(),
    );
    fs::write(keepalived::config_path(host), config)?;
    let mut recorder = Recorder::install(host)?;
    let mut keepalived = keepalived::run_vrrp_only(host, &keepalived::program()?)?;
    recorder.run_transitions(|| Ok(()))?;
    // A stop discards undelivered mail and terminates running scripts.
    wait_until("keepalived's mail", || {
        recorder.state_mail().len() >= STATES.len() - 1
    })?;
    recorder.wait_calls("<master>", 2)?;
    keepalived.signal(Signal::SIGTERM)?;
    keepalived
        .wait(TIMEOUT)?
        .context("keepalived did not exit")?;
    recorder.wait_calls("<STOP>", 1)?;
    Ok(recorder)
}
