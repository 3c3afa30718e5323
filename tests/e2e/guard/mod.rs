//! Guard mode: three unmodified keepalived instances, each fenced by the hamesh on its host.
//!
//! keepalived still decides the election, but two hosts never answer for the VIP, even if several
//! instances are MASTER. The negative control shows that the same partition produces several owners
//! without guards.

use crate::harness::{TestCase, hamesh, report_latency};
use crate::vrrp::{
    self, TAKEOVER_ADVERTS, V2, V2_AH, V3, V3_IPV6, V3_IPV6_VMAC, V3_UNICAST, V3_VMAC, advert_int,
    ensure_no_director_overlap, ensure_owned_since, run_on, shortest_interval, stop_keepalived,
    unicast_options, variant_name, wait_adverts,
};
use anyhow::{Context, Result, bail, ensure};
use hamesh_lab::GROUP;
use hamesh_lab::LAN_NIC;
use hamesh_lab::cluster::Cluster;
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::keepalived;
use hamesh_lab::observer::PROBE_INTERVAL;
use hamesh_lab::switch::Fault;
use hamesh_lab::topology::{Director, PRIORITIES, Topology, router_addresses};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{holds_for, wait_for, wait_until};
use std::fs::{self, Permissions};
use std::ops::Range;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::time::{Duration, Instant};

const DIRECTORS: Range<usize> = 0..PRIORITIES.len();
/// Twice the lease time. The kernel closes the gate, so this limit does not depend on the load of
/// the machine.
const LEASE_EXPIRY: Duration = Duration::from_secs(2);
/// How long a closed gate is probed.
const CLOSED_GATE_WINDOW: Duration = Duration::from_secs(1);
/// The script `healthy` fails while this file exists in the directory of the host.
const UNHEALTHY_FILE: &str = "unhealthy";
/// Without timed repeats, gratuitous ARP can only come from a guard that has opened its gate.
const NO_GARP_REPEATS: &str = "garp_master_delay 0\ngarp_master_refresh 0\n";
/// Configuration that a guard must accept and leave to keepalived.
const VIRTUAL_ROUTES: &str = "virtual_routes {\n198.51.100.0/24 via 10.77.0.31 dev eth0\n}\n";

pub fn cases() -> Vec<TestCase> {
    let partition = |variant: VrrpVariant| {
        let name = format!(
            "guard::{}_partition_and_crash_leave_one_owner",
            variant_name(variant)
        );
        TestCase::new(name, move |dir| {
            partition_and_crash_leave_one_owner(dir, variant)
        })
    };
    let default = [
        partition(V3),
        TestCase::new(
            "guard::unguarded_partition_has_several_owners",
            unguarded_partition_has_several_owners,
        ),
    ];
    let variants = [V3_IPV6, V3_VMAC, V3_IPV6_VMAC, V3_UNICAST, V2, V2_AH].map(partition);
    let others = [
        TestCase::new(
            "guard::firewall_change_keeps_owner",
            firewall_change_keeps_owner,
        )
        .needs(&["nft"]),
        TestCase::new(
            "guard::stopped_keepalived_fails_over",
            stopped_keepalived_fails_over,
        ),
        TestCase::new(
            "guard::killed_or_stopped_guard_fails_over",
            killed_or_stopped_guard_fails_over,
        ),
        TestCase::new(
            "guard::reload_accepts_typo_and_rejects_truncation",
            reload_accepts_typo_and_rejects_truncation,
        ),
        TestCase::new("guard::lost_quorum_closes_gate", lost_quorum_closes_gate),
        TestCase::new(
            "guard::run_beside_keepalived_is_refused",
            run_beside_keepalived_is_refused,
        ),
        TestCase::new("guard::nopreempt_keeps_owner", nopreempt_keeps_owner),
        TestCase::new(
            "guard::preempt_delay_postpones_takeover",
            preempt_delay_postpones_takeover,
        ),
        TestCase::new(
            "guard::boot_unit_reads_file_of_other_user",
            boot_unit_reads_file_of_other_user,
        )
        .needs_root(),
        // keepalived calls setgroups(2) to run a script, which an unprivileged user namespace
        // forbids.
        TestCase::new(
            "guard::sync_group_fails_over_together",
            sync_group_fails_over_together,
        )
        .needs_root(),
        TestCase::new(
            "guard::failing_track_script_moves_lease",
            failing_track_script_moves_lease,
        )
        .needs_root(),
        TestCase::new(
            "guard::check_script_demotes_isolated_master",
            check_script_demotes_isolated_master,
        )
        .needs_root(),
    ];
    let full = variants.into_iter().chain(others).map(TestCase::full);
    default
        .into_iter()
        .chain(full)
        .map(|case| case.needs(&["keepalived", "ip", "setpriv"]))
        .collect()
}

fn unguarded_partition_has_several_owners(dir: &Path) -> Result<()> {
    let mut fixture = Fixture::configure(dir, V3, "")?;
    fixture.start_all_keepalived()?;
    fixture.wait_sole_master(0)?;
    let from = Instant::now();
    let _partition = fixture.partition_vrrp()?;
    wait_until("the observer to record a second of overlap", || {
        fixture
            .topology
            .observer
            .overlap(from, Instant::now(), vrrp::is_director)
            > Duration::from_secs(1)
    })
}

fn partition_and_crash_leave_one_owner(dir: &Path, variant: VrrpVariant) -> Result<()> {
    let mut fixture = Fixture::configure(
        dir,
        variant,
        if variant == V3 { VIRTUAL_ROUTES } else { "" },
    )?;
    fixture.boot()?;
    let status = fixture.cluster.status_text(0, &[])?;
    ensure!(
        status.contains("(guard mode)"),
        "the status does not show guard mode:\n{status}"
    );
    fixture.ensure_partition_keeps_owner()?;
    fixture.crash_and_restart_keepalived()?;
    fixture.finish()
}

/// An unrelated table must not affect the gate or its record of keepalived's advertisements.
fn firewall_change_keeps_owner(dir: &Path) -> Result<()> {
    let fixture = Fixture::booted(dir)?;
    let from = Instant::now();
    for table in ["first", "second"] {
        run_on(fixture.host(0), "nft", &["add", "table", "inet", table])?;
        fixture.ensure_owner_stays(0, from)?;
    }
    fixture.finish()
}

fn reload_accepts_typo_and_rejects_truncation(dir: &Path) -> Result<()> {
    let fixture = Fixture::booted(dir)?;
    let (host, from) = (fixture.host(0), Instant::now());
    let file = keepalived::config_path(host);
    let (path, valid) = (file.to_string_lossy(), fs::read_to_string(&file)?);
    let program = hamesh().to_string_lossy();
    run_on(host, &program, &["config", "check", "--strict", &path])?;

    fs::write(&file, format!("{valid}\nstray text\n"))?;
    fixture.cluster.command(0, &["reload"])?;
    let output = run_on(host, &program, &["config", "check", &path])?;
    ensure!(
        output.contains("unknown keyword `stray`"),
        "no warning: {output}"
    );
    ensure!(
        run_on(host, &program, &["config", "check", "--strict", &path]).is_err(),
        "--strict accepted a warning"
    );

    fs::write(&file, valid.trim_end().trim_end_matches('}'))?;
    run_on(host, &program, &["config", "check", &path])?;
    let error = fixture
        .cluster
        .command(0, &["reload"])
        .err()
        .context("a truncated file was reloaded")?;
    ensure!(
        format!("{error:#}").contains("may be truncated"),
        "{error:#}"
    );
    ensure_owned_since(&fixture.topology.observer, "lb1", from)?;
    fixture.finish()
}

fn stopped_keepalived_fails_over(dir: &Path) -> Result<()> {
    let mut fixture = Fixture::booted(dir)?;
    let from = Instant::now();
    stop_keepalived(fixture.take_keepalived(0)?)?;
    fixture.topology.wait_owner("lb2")?;
    report_latency(
        "failover after stopping keepalived",
        fixture.topology.observer.longest_gap(from, Instant::now()),
    );
    fixture.start_keepalived(0)?;
    fixture.wait_sole_master(0)?;
    fixture.finish()
}

fn killed_or_stopped_guard_fails_over(dir: &Path) -> Result<()> {
    let mut fixture = Fixture::booted(dir)?;
    for end_guard in [Cluster::kill, Cluster::stop] {
        end_guard(&mut fixture.cluster, 0)?;
        let expiry = Instant::now() + LEASE_EXPIRY;
        fixture.topology.wait_owner("lb2")?;
        fixture.ensure_fenced_from(expiry, |host| host == "lb1")?;
        ensure!(
            fixture.has_vip(0)?,
            "keepalived removed the VIP, so the gate was not tested"
        );
        fixture.cluster.start(0, &[])?;
        fixture.wait_sole_master(0)?;
    }
    fixture.finish()
}

fn lost_quorum_closes_gate(dir: &Path) -> Result<()> {
    let mut fixture = Fixture::booted(dir)?;
    let size = fixture.cluster.size();
    (1..size).try_for_each(|node| fixture.cluster.kill(node))?;
    fixture.ensure_fenced_from(Instant::now() + LEASE_EXPIRY, |_| true)?;
    wait_for("the check to report the lost quorum", || {
        ensure_fails_with(fixture.check_lease(0, GROUP), "no quorum")
    })?;
    (1..size).try_for_each(|node| fixture.cluster.start(node, &[]))?;
    fixture.topology.wait_owner("lb1")?;
    fixture.finish()
}

/// An operator ends guard mode but forgets to stop keepalived.
fn run_beside_keepalived_is_refused(dir: &Path) -> Result<()> {
    let mut fixture = Fixture::booted(dir)?;
    fixture.cluster.stop(0)?;
    let file = fixture.host(0).dir().join("hamesh.toml");
    fs::write(
        &file,
        fs::read_to_string(&file)?.replace("guard = true", ""),
    )?;
    ensure_fails_with(
        fixture.cluster.command(0, &["run"]),
        "Stop keepalived first",
    )?;
    ensure!(
        fixture.has_vip(0)?,
        "the refused start removed keepalived's VIP"
    );
    ensure_no_director_overlap(&fixture.topology.observer, fixture.started)?;

    fixture.cluster.command(0, &["guard", "--off"])?;
    let from = Instant::now();
    wait_until("lb1 to answer without its gate", || {
        fixture
            .topology
            .observer
            .first_reply(from, |host| host == "lb1")
            .is_some()
    })
}

fn nopreempt_keeps_owner(dir: &Path) -> Result<()> {
    let mut fixture = Fixture::configure(dir, V3, "nopreempt\n")?;
    fixture.start_guards()?;
    fixture.start_keepalived(1)?;
    fixture.topology.wait_owner("lb2")?;
    let from = Instant::now();
    fixture.start_keepalived(0)?;
    fixture.ensure_owner_stays(1, from)?;
    fixture.wait_masters(&[1])?;

    fixture.take_keepalived(1)?.kill()?;
    fixture.topology.wait_owner("lb1")?;
    let from = Instant::now();
    fixture.start_keepalived(1)?;
    fixture.ensure_owner_stays(0, from)?;
    fixture.finish()
}

fn preempt_delay_postpones_takeover(dir: &Path) -> Result<()> {
    const DELAY: Duration = Duration::from_secs(5);
    let mut fixture = Fixture::configure(dir, V3, &format!("preempt_delay {}\n", DELAY.as_secs()))?;
    fixture.start_guards()?;
    fixture.start_keepalived(1)?;
    fixture.topology.wait_owner("lb2")?;
    let from = Instant::now();
    fixture.start_keepalived(0)?;
    fixture.wait_sole_master(0)?;
    let spans = fixture.topology.observer.spans(from, Instant::now());
    let kept = spans.first().context("the VIP had no owner")?.to - from;
    ensure!(kept >= DELAY, "lb2 kept the VIP for only {kept:?}");
    fixture.finish()
}

/// keepalived runs with all capabilities, so its configuration may be private to any user.
fn boot_unit_reads_file_of_other_user(dir: &Path) -> Result<()> {
    const NOBODY: u32 = 65534;
    let fixture = Fixture::configure(dir, V3, "")?;
    let file = keepalived::config_path(fixture.host(0));
    chown(&file, Some(NOBODY), None)?;
    fs::set_permissions(&file, Permissions::from_mode(0o600))?;
    run_boot_unit(fixture.host(0))
}

fn sync_group_fails_over_together(dir: &Path) -> Result<()> {
    let mut fixture = Fixture::configure_with_blocks(dir, V3, "", |director| {
        format!(
            "{script}vrrp_instance mail {{
    state BACKUP
    interface {LAN_NIC}
    virtual_router_id 52
    priority {priority}
    advert_int {interval}
    track_script {{
        healthy weight 0
    }}
    virtual_ipaddress {{
        10.77.0.252/24
    }}
}}
vrrp_sync_group both {{
    group {{
        {GROUP}
        mail
    }}
}}
",
            script = health_script(director),
            priority = director.priority,
            interval = advert_int(shortest_interval(V3)),
        )
    })?;
    fixture.boot()?;
    fixture.ensure_partition_keeps_owner()?;
    let unhealthy = fixture.host(0).dir().join(UNHEALTHY_FILE);
    fs::write(&unhealthy, "")?;
    fixture.wait_sole_master(1)?;
    wait_for("the check of the second VIP to pass", || {
        fixture.check_lease(1, "mail")
    })?;
    fs::remove_file(&unhealthy)?;
    fixture.wait_sole_master(0)?;
    fixture.crash_and_restart_keepalived()?;
    fixture.finish()
}

fn failing_track_script_moves_lease(dir: &Path) -> Result<()> {
    let mut fixture =
        Fixture::configure_with_blocks(dir, V3, "track_script {\nhealthy\n}\n", health_script)?;
    fixture.boot()?;
    let unhealthy = fixture.host(0).dir().join(UNHEALTHY_FILE);
    fs::write(&unhealthy, "")?;
    fixture.wait_sole_master(1)?;
    fs::remove_file(&unhealthy)?;
    fixture.wait_sole_master(0)?;
    fixture.finish()
}

/// With `hamesh guard --check` as a tracked script, keepalived leaves the MASTER state when its
/// guard has no quorum.
fn check_script_demotes_isolated_master(dir: &Path) -> Result<()> {
    let mut fixture =
        Fixture::configure_with_blocks(dir, V3, "track_script {\nlease\n}\n", |director| {
            format!(
                "vrrp_script lease {{
    script \"{hamesh} guard --check {GROUP} --config {dir}/hamesh.toml\"
    interval 1
    timeout 3
    fall 2
    rise 1
    user root
}}
",
                hamesh = hamesh().display(),
                dir = director.host.dir().display(),
            )
        })?;
    fixture.start_guards()?;
    fixture.start_all_keepalived()?;
    fixture.wait_sole_master(0)?;
    let topology = &fixture.topology;
    let partition = topology.mesh.cut(
        &[topology.mesh_port(0)],
        &topology.mesh_ports_except(0),
        FrameFilter::Any,
    );
    fixture.wait_sole_master(1)?;
    ensure!(
        partition.affected_frames() > 0,
        "the partition dropped no packets"
    );
    drop(partition);
    fixture.wait_sole_master(0)?;
    fixture.finish()
}

fn health_script(director: &Director) -> String {
    format!(
        "vrrp_script healthy {{
    script \"/usr/bin/test ! -e {}\"
    interval 1
    timeout 30
    weight -120
    user root
}}
",
        director.host.dir().join(UNHEALTHY_FILE).display()
    )
}

/// Runs the command of the systemd unit that closes the gate at boot, with only the capabilities of
/// that unit.
fn run_boot_unit(host: &Host) -> Result<()> {
    const UNIT: &str = include_str!("../../../deploy/hamesh-guard-boot.service");
    let setting = |name: &str| {
        let value = UNIT
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        value.with_context(|| format!("the boot unit has no {name}"))
    };
    let command = setting("ExecStart")?
        .replace("/usr/bin/hamesh", &hamesh().to_string_lossy())
        .replace("/etc/hamesh", &host.dir().to_string_lossy());
    let capabilities = setting("CapabilityBoundingSet")?
        .to_lowercase()
        .replace("cap_", "+")
        .replace(' ', ",");
    let bounding_set = format!("--bounding-set=-all,{capabilities}");
    let args: Vec<&str> = ["--no-new-privs", &bounding_set]
        .into_iter()
        .chain(command.split(' '))
        .collect();
    let output = run_on(host, "setpriv", &args)?;
    ensure!(
        output.contains("the gate is closed"),
        "unexpected output of the boot unit: {output:?}"
    );
    Ok(())
}

fn ensure_fails_with(result: Result<String>, phrase: &str) -> Result<()> {
    match result {
        Err(error) if format!("{error:#}").contains(phrase) => Ok(()),
        Err(error) => Err(error.context(format!("the error lacks `{phrase}`"))),
        Ok(output) => bail!("the command succeeded: {output}"),
    }
}

struct Fixture {
    // Declared first, so that the daemons stop before their network is removed.
    keepalived: [Option<Process>; PRIORITIES.len()],
    cluster: Cluster,
    topology: Topology,
    variant: VrrpVariant,
    started: Instant,
}

impl Fixture {
    /// Creates the hosts and their configuration, with extra instance `options`. Starts no daemon.
    fn configure(dir: &Path, variant: VrrpVariant, options: &str) -> Result<Self> {
        Self::configure_with_blocks(dir, variant, options, |_| String::new())
    }

    /// As [`Self::configure`], with extra top-level `blocks` in each `keepalived.conf`.
    fn configure_with_blocks(
        dir: &Path,
        variant: VrrpVariant,
        options: &str,
        blocks: impl Fn(&Director) -> String,
    ) -> Result<Self> {
        let topology = Topology::with_vip(dir, 1, variant.vip(), PROBE_INTERVAL)?;
        let interval = advert_int(shortest_interval(variant));
        for (director, address) in topology
            .directors
            .iter()
            .zip(router_addresses(variant.ipv6).directors)
        {
            let unicast = if variant.unicast {
                unicast_options(address)
            } else {
                String::new()
            };
            keepalived::write_config(
                &director.host,
                variant,
                director.priority,
                &interval,
                &blocks(director),
                &(unicast + NO_GARP_REPEATS + options),
            )?;
        }
        let cluster = Cluster::configure_guards(&topology, hamesh())?;
        Ok(Self {
            keepalived: Default::default(),
            cluster,
            topology,
            variant,
            started: Instant::now(),
        })
    }

    /// A running VRRPv3 cluster in which lb1 owns the VIP.
    fn booted(dir: &Path) -> Result<Self> {
        let mut fixture = Self::configure(dir, V3, VIRTUAL_ROUTES)?;
        fixture.boot()?;
        Ok(fixture)
    }

    /// Starts the boot unit, keepalived and the guards in the order that systemd does, and waits
    /// until lb1 owns the VIP.
    fn boot(&mut self) -> Result<()> {
        DIRECTORS
            .into_iter()
            .try_for_each(|director| run_boot_unit(self.host(director)))?;
        self.start_all_keepalived()?;
        // Closed gates drop advertisements, so every keepalived becomes MASTER.
        self.wait_masters(&[0, 1, 2])?;
        self.ensure_fenced_from(self.started, |_| true)
            .context("before the guards started")?;

        let from = Instant::now();
        self.start_guards()?;
        self.wait_sole_master(0)?;
        wait_until("gratuitous ARP from lb1", || {
            self.topology
                .observer
                .announcements(from, Instant::now())
                .iter()
                .any(|(_, host)| host == "lb1")
        })?;
        wait_for("the check to pass on lb1", || self.check_lease(0, GROUP)).map(drop)
    }

    /// The last check of a guarded case.
    fn finish(self) -> Result<()> {
        ensure_no_director_overlap(&self.topology.observer, self.started)
    }

    fn host(&self, director: usize) -> &Host {
        &self.topology.directors[director].host
    }

    fn start_guards(&mut self) -> Result<()> {
        self.cluster.init_and_join(&mut |_| {})
    }

    fn start_keepalived(&mut self, director: usize) -> Result<()> {
        self.keepalived[director] = Some(vrrp::start_keepalived(self.host(director))?);
        Ok(())
    }

    fn start_all_keepalived(&mut self) -> Result<()> {
        DIRECTORS
            .into_iter()
            .try_for_each(|director| self.start_keepalived(director))
    }

    fn take_keepalived(&mut self, director: usize) -> Result<Process> {
        self.keepalived[director]
            .take()
            .context("keepalived is not running")
    }

    fn check_lease(&self, director: usize, vip: &str) -> Result<String> {
        self.cluster.command(director, &["guard", "--check", vip])
    }

    /// Whether the VIP is assigned to an interface. A running keepalived assigns it exactly while
    /// it is MASTER.
    fn has_vip(&self, director: usize) -> Result<bool> {
        Ok(run_on(self.host(director), "ip", &["-o", "address"])?
            .contains(&format!(" {}/", self.variant.vip())))
    }

    /// Waits until keepalived is MASTER on exactly the `expected` directors.
    fn wait_masters(&self, expected: &[usize]) -> Result<()> {
        wait_for(
            &format!("keepalived to be MASTER on the directors {expected:?}"),
            || {
                for director in DIRECTORS {
                    let is_master = self.has_vip(director)?;
                    let state = if is_master { "MASTER" } else { "not MASTER" };
                    ensure!(
                        is_master == expected.contains(&director),
                        "{} is {state}",
                        self.host(director).name()
                    );
                }
                Ok(())
            },
        )
    }

    /// Waits until `director` owns the VIP and no other keepalived is MASTER.
    fn wait_sole_master(&self, director: usize) -> Result<()> {
        self.topology.wait_owner(self.host(director).name())?;
        self.wait_masters(&[director])
    }

    /// Checks that `director` has owned the VIP since `from`, and keeps it for long enough that
    /// keepalived and then the lease could have failed over.
    fn ensure_owner_stays(&self, director: usize, from: Instant) -> Result<()> {
        let (observer, name) = (&self.topology.observer, self.host(director).name());
        wait_adverts(observer, name, TAKEOVER_ADVERTS)?;
        holds_for(LEASE_EXPIRY, || ensure_owned_since(observer, name, from))
    }

    /// Checks that none of the selected hosts answers for the VIP after `from`, which may be in the
    /// future.
    fn ensure_fenced_from(&self, from: Instant, among: impl Fn(&str) -> bool) -> Result<()> {
        let observer = &self.topology.observer;
        holds_for(
            from.saturating_duration_since(Instant::now()) + CLOSED_GATE_WINDOW,
            || {
                let answered = observer.first_reply(from, &among).is_some();
                ensure!(
                    !answered,
                    "a host answered without a lease; the owners are {:?}",
                    observer.owners()
                );
                Ok(())
            },
        )
    }

    /// Drops VRRP between the directors until the result is dropped, and waits until every
    /// keepalived is MASTER.
    fn partition_vrrp(&self) -> Result<Fault> {
        let ports: Vec<_> = self
            .topology
            .directors
            .iter()
            .map(|director| director.lan)
            .collect();
        let partition = self.topology.lan.cut(&ports, &ports, FrameFilter::Vrrp);
        self.wait_masters(&[0, 1, 2])?;
        ensure!(
            partition.affected_frames() > 0,
            "the partition dropped no packets"
        );
        Ok(partition)
    }

    fn ensure_partition_keeps_owner(&self) -> Result<()> {
        let from = Instant::now();
        let partition = self.partition_vrrp()?;
        self.ensure_owner_stays(0, from)
            .context("during the partition")?;
        drop(partition);
        self.wait_masters(&[0])?;
        holds_for(LEASE_EXPIRY, || {
            ensure_owned_since(&self.topology.observer, "lb1", from)
        })
        .context("after the partition")
    }

    fn crash_and_restart_keepalived(&mut self) -> Result<()> {
        self.take_keepalived(0)?.kill()?;
        ensure!(
            self.has_vip(0)?,
            "the killed keepalived removed the VIP, so the gate was not tested"
        );
        self.topology
            .wait_owner("lb2")
            .context("after killing keepalived")?;
        self.start_keepalived(0)?;
        self.wait_sole_master(0)
            .context("after restarting keepalived")
    }
}
