//! Power fencing in a pair, with Debian's `fence_dummy`.
//!
//! The agent keeps each machine's power state in a file. When the file says `off`, the test kills
//! the machine's processes and ends its boot. A wrapper holds back the agent's result until then.

use super::{doctor, put_into_fault, start_pair, voters, wait_candidates, wait_pair_ready};
use crate::harness::{TestCase, report_latency};
use crate::testbed::{LB1, LB2, Testbed, base_config, ensure_contains, ensure_fails};
use anyhow::{Context, Result, ensure};
use hamesh_lab::LAN_NIC;
use hamesh_lab::cluster::WITNESS;
use hamesh_lab::disk::{Flush, build_flush_library, set_flush};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::switch::Fault;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{holds_for, wait_for, wait_until};
use serde_json::Value;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Longer than a lease, the default delay and a run of the agent.
const FENCING_WINDOW: Duration = Duration::from_secs(10);
/// The longest time for which the kernel serves the VIP of a killed daemon.
const LEASE: Duration = Duration::from_secs(3);
const SECRET: &str = "correct-horse";
const RECORD_FILE: &str = "power-fencing.json";

pub(super) fn cases() -> Vec<TestCase> {
    let case = |name: &str, body: fn(&mut Pair) -> Result<()>| {
        let test = move |dir: &Path| {
            let mut pair = Pair::start(dir)?;
            let result = body(&mut pair);
            pair.bed.ensure_never_two_owners().and(result)
        };
        TestCase::new(format!("members::power_fencing::{name}"), test)
            .needs(&["fence_dummy"])
            .full()
    };
    vec![
        case(
            "pair_survives_crash_of_either_node",
            pair_survives_crash_of_either_node,
        ),
        case(
            "partition_powers_off_one_node",
            partition_powers_off_one_node,
        ),
        case(
            "useless_takeover_powers_off_nothing",
            useless_takeover_powers_off_nothing,
        ),
        case(
            "standby_in_fault_takes_over_from_a_peer_that_is_off",
            standby_in_fault_takes_over_from_a_peer_that_is_off,
        ),
        case(
            "standby_with_hung_disk_takes_over",
            standby_with_hung_disk_takes_over,
        )
        .needs(&["cc"]),
        case(
            "voter_without_log_is_replaced",
            voter_without_log_is_replaced,
        ),
        case("node_that_boots_alone_waits", node_that_boots_alone_waits),
        case(
            "failing_agent_prevents_takeover",
            failing_agent_prevents_takeover,
        ),
        case(
            "killed_takeover_is_completed_unless_stale",
            killed_takeover_is_completed_unless_stale,
        ),
        case(
            "maintenance_powers_off_nothing",
            maintenance_powers_off_nothing,
        ),
    ]
}

/// The behaviour of the simulated power switch.
enum Device {
    Working,
    /// The power never goes off.
    Hanging,
}

/// lb1 and lb2 with power fencing. Initially lb1 has the vote and the VIP.
struct Pair {
    bed: Testbed,
    /// The file to which the MASTER scripts append their tokens.
    tokens: PathBuf,
}

impl Pair {
    fn start(dir: &Path) -> Result<Self> {
        let pair = Self {
            bed: start_pair(dir)?,
            tokens: dir.join("tokens"),
        };
        let script = format!("echo $HAMESH_TOKEN >>{}", pair.tokens.display());
        let notify = format!(
            "[vip.web.notify]\nmaster = {{ command = [\"/bin/sh\", \"-c\", \"{script}\"] }}\n"
        );
        fs::write(&pair.tokens, format!("{}\n", pair.token(LB1)?))?;
        for node in [LB1, LB2] {
            pair.switch_on(node)?;
            pair.write_agent(node)?;
            fs::write(pair.bed.host(node).dir().join("bmc.pass"), SECRET)?;
            fs::write(
                pair.bed.cluster.cluster_file(node),
                base_config(VrrpVariant::V3) + &notify,
            )?;
        }
        pair.configure(LB1, &pair.power_file(LB2), Device::Working)?;
        pair.wait_warning(LB1, "has not confirmed that it uses power fencing")?;
        pair.configure(LB2, &pair.power_file(LB1), Device::Working)?;
        pair.wait_protected()?;
        Ok(pair)
    }

    fn write_agent(&self, node: usize) -> Result<()> {
        let script = format!(
            "#!/bin/sh\n/usr/sbin/fence_dummy\nresult=$?\n\
             while grep -q off '{}' && [ -e '{}' ]; do sleep 0.02; done\nexit $result\n",
            self.power_file(1 - node).display(),
            self.running_marker(1 - node).display(),
        );
        fs::write(self.agent(node), script)?;
        Ok(fs::set_permissions(
            self.agent(node),
            Permissions::from_mode(0o755),
        )?)
    }

    /// Replaces `[power_fencing]` and reloads. The agent does not know `token`, and prints it with
    /// a warning.
    fn configure(&self, node: usize, status_file: &Path, device: Device) -> Result<()> {
        let (kind, timeout) = match device {
            Device::Working => ("file", "30s"),
            Device::Hanging => ("fail", "2s"),
        };
        let (cluster, status_file) = (&self.bed.cluster, status_file.display());
        let text = fs::read_to_string(cluster.config_file(node))?;
        let others = text.split("[power_fencing]").next().unwrap_or_default();
        let section = format!(
            "[power_fencing]\npeer = '{}'\nagent = '{}'\nsecret_files = {{ token = 'bmc.pass' }}\n\
             options = {{ status_file = '{status_file}', type = '{kind}' }}\ntimeout = '{timeout}'\n",
            cluster.name(1 - node),
            self.agent(node).display(),
        );
        fs::write(cluster.config_file(node), format!("{others}{section}"))?;
        cluster.command(node, &["reload"]).map(drop)
    }

    fn power_file(&self, node: usize) -> PathBuf {
        self.bed.host(node).dir().join("power")
    }

    fn agent(&self, node: usize) -> PathBuf {
        self.bed.host(node).dir().join("agent")
    }

    /// Exists until the test has cut the power.
    fn running_marker(&self, node: usize) -> PathBuf {
        self.bed.host(node).dir().join("running")
    }

    fn switch_on(&self, node: usize) -> Result<()> {
        fs::write(self.running_marker(node), "")?;
        Ok(fs::write(self.power_file(node), "on")?)
    }

    fn record_file(&self, node: usize) -> PathBuf {
        self.bed.cluster.data_dir(node).join(RECORD_FILE)
    }

    fn runtime_dir(&self, node: usize) -> PathBuf {
        self.bed.host(node).dir().join("hamesh.state")
    }

    fn is_on(&self, node: usize) -> bool {
        !fs::read_to_string(self.power_file(node)).is_ok_and(|state| state == "off")
    }

    /// Waits for the peer's agent, and then cuts the power as the BMC would.
    fn wait_powered_off(&mut self, node: usize) -> Result<()> {
        wait_until("the agent to power off the node", || !self.is_on(node))?;
        self.cut_power(node)
    }

    /// All hosts share one kernel, so this changes the boot ID that the node has recorded, and
    /// deletes its runtime directory.
    fn cut_power(&mut self, node: usize) -> Result<()> {
        if self.bed.cluster.is_running(node) {
            self.bed.cluster.kill(node)?;
            sleep(LEASE);
        }
        fs::remove_file(self.running_marker(node)).ok();
        fs::remove_dir_all(self.runtime_dir(node)).ok();
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        let record = fs::read_to_string(self.record_file(node))?;
        fs::write(
            self.record_file(node),
            record.replace(boot_id.trim(), "an earlier boot"),
        )?;
        Ok(fs::write(self.power_file(node), "off")?)
    }

    fn boot(&mut self, node: usize) -> Result<()> {
        self.switch_on(node)?;
        self.bed.cluster.start(node, &[])
    }

    fn partition(&self) -> Fault {
        let topology = &self.bed.topology;
        topology.mesh.cut(
            &[topology.mesh_port(LB1)],
            &[topology.mesh_port(LB2)],
            FrameFilter::Any,
        )
    }

    fn block_adverts(&self) -> Fault {
        let topology = &self.bed.topology;
        topology.lan.cut(
            &[topology.directors[LB1].lan],
            &[topology.directors[LB2].lan],
            FrameFilter::Vrrp,
        )
    }

    /// Moves the VIP, and with it the vote, to lb2.
    fn move_to_lb2(&self) -> Result<()> {
        self.bed
            .cluster
            .command(LB1, &["vip", "move", "web", "--to", "lb2"])?;
        for node in [LB1, LB2] {
            self.bed
                .cluster
                .wait(node, "the vote to follow", |status| {
                    voters(status) == ["lb2"]
                })?;
        }
        // lb1 powers off its peer only after a heartbeat under the new membership.
        sleep(LEASE);
        self.wait_serving(LB2)
    }

    fn token(&self, node: usize) -> Result<u64> {
        let status = self.bed.cluster.status(node)?;
        let vip = status
            .vip()
            .filter(|vip| vip.holder.as_deref() == Some(self.bed.cluster.name(node)));
        vip.and_then(|vip| vip.token)
            .context("the node has no grant")
    }

    /// Waits until `node` serves, and its script has received its token. All tokens so far must
    /// have increased.
    fn wait_serving(&self, node: usize) -> Result<()> {
        self.bed.topology.wait_owner(self.bed.cluster.name(node))?;
        let tokens = wait_for("the MASTER script", || {
            let tokens: Vec<u64> = fs::read_to_string(&self.tokens)?
                .lines()
                .map(str::parse)
                .collect::<Result<_, _>>()?;
            ensure!(
                tokens.last() == Some(&self.token(node)?),
                "the scripts received {tokens:?}"
            );
            Ok(tokens)
        })?;
        ensure!(tokens.is_sorted(), "the tokens do not increase: {tokens:?}");
        Ok(())
    }

    /// Waits until both nodes are connected and ready to take over, and lb1 serves.
    fn wait_protected(&self) -> Result<()> {
        wait_pair_ready(&self.bed)?;
        for node in [LB1, LB2] {
            self.bed
                .cluster
                .wait(node, "power fencing to be ready", |status| {
                    !["fewer than 3", "cannot take over", "power fencing"]
                        .iter()
                        .any(|text| status.warnings.concat().contains(text))
                })?;
        }
        self.wait_serving(LB1)
    }

    fn wait_warning(&self, node: usize, text: &str) -> Result<()> {
        self.bed
            .cluster
            .wait(node, text, |status| status.warnings.concat().contains(text))
            .map(drop)
    }

    fn ensure_stay_on(&self, nodes: &[usize]) -> Result<()> {
        holds_for(FENCING_WINDOW, || {
            ensure!(
                nodes.iter().all(|node| self.is_on(*node)),
                "a node was powered off"
            );
            Ok(())
        })
    }

    /// Checks that `nodes` stay on, and that `silent` does not answer for the VIP meanwhile.
    fn ensure_waits(&self, silent: usize, nodes: &[usize]) -> Result<()> {
        let (start, name) = (Instant::now(), self.bed.cluster.name(silent));
        self.ensure_stay_on(nodes)?;
        ensure!(
            self.bed
                .topology
                .observer
                .first_reply(start, |host| host == name)
                .is_none(),
            "{name} served"
        );
        Ok(())
    }
}

fn pair_survives_crash_of_either_node(pair: &mut Pair) -> Result<()> {
    // An earlier report of lb2 may still be on its way.
    wait_for("the diagnosis of a ready pair", || {
        ensure_contains(
            &doctor(&pair.bed, LB1)?,
            &["reports lb2 as on", "lets either director continue alone"],
        )
    })?;
    let start = Instant::now();
    pair.bed.cluster.kill(LB2)?;
    pair.ensure_stay_on(&[LB1, LB2])?;
    pair.bed.ensure_keeps_vip("lb1", start)?;
    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_protected()?;

    for (voter, survivor) in [(LB1, LB2), (LB2, LB1)] {
        if voter == LB2 {
            pair.move_to_lb2()?;
        }
        let start = Instant::now();
        pair.bed.cluster.kill(voter)?;
        pair.wait_powered_off(voter)?;
        let cluster = &pair.bed.cluster;
        cluster.wait(survivor, "the vote", |status| {
            voters(status) == [cluster.name(survivor)]
        })?;
        pair.wait_serving(survivor)?;
        report_latency("takeover", start.elapsed());
        pair.boot(voter)?;
        pair.wait_protected()?;
    }
    ensure_contains(
        &pair.bed.cluster.command(LB1, &["events", "--verbose"])?,
        &["took over from lb2", "replaced its log to rejoin"],
    )
}

fn partition_powers_off_one_node(pair: &mut Pair) -> Result<()> {
    let partition = [pair.partition(), pair.block_adverts()];
    pair.wait_powered_off(LB1)?;
    pair.wait_serving(LB2)?;
    // lb1 has the only vote according to its own log.
    let returned = Instant::now();
    pair.boot(LB1)?;
    pair.wait_warning(LB1, "has not reached lb2 since it booted")?;
    pair.ensure_stay_on(&[LB1, LB2])?;
    pair.bed.ensure_keeps_vip("lb2", returned)?;
    drop(partition);
    pair.wait_protected()
}

fn useless_takeover_powers_off_nothing(pair: &mut Pair) -> Result<()> {
    let start = Instant::now();
    let _partition = pair.partition();
    pair.ensure_stay_on(&[LB1, LB2])
        .context("while lb1 advertises the VIP")?;

    pair.bed.host(LB2).set_link_up(LAN_NIC, false)?;
    pair.ensure_stay_on(&[LB1, LB2])
        .context("while lb2 is in FAULT")?;

    let topology = &pair.bed.topology;
    let port = [topology.directors[LB2].lan];
    let others = topology.lan_ports_except(LB2, &[]);
    let _dead_port = topology.lan.cut(&port, &others, FrameFilter::Any);
    pair.bed.host(LB2).set_link_up(LAN_NIC, true)?;
    pair.ensure_stay_on(&[LB1, LB2])
        .context("while lb2 reaches no host on its LAN")?;
    pair.bed.ensure_keeps_vip("lb1", start)
}

fn standby_in_fault_takes_over_from_a_peer_that_is_off(pair: &mut Pair) -> Result<()> {
    let failure = put_into_fault(&pair.bed, LB2)?;
    pair.bed.cluster.kill(LB1)?;
    pair.wait_warning(LB2, "lb1 has the only vote")?;
    ensure_fails(
        pair.bed.cluster.command(LB2, &["token"]),
        &["exit status: 4", "or power it off"],
    )?;
    pair.ensure_stay_on(&[LB1, LB2])?;

    pair.cut_power(LB1)?;
    pair.bed.cluster.wait(LB2, "the vote", |status| {
        status.cluster.quorum && voters(status) == ["lb2"]
    })?;
    pair.bed.cluster.command(LB2, &["token"])?;

    fs::write(failure, "0")?;
    pair.wait_serving(LB2)
}

fn standby_with_hung_disk_takes_over(pair: &mut Pair) -> Result<()> {
    let library = build_flush_library(pair.bed.host(LB2).dir())?;
    pair.bed.cluster.set_environment("LD_PRELOAD", library);
    pair.bed.cluster.stop(LB2)?;
    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_protected()?;

    set_flush(pair.bed.host(LB2), Flush::Hung)?;
    pair.bed.cluster.kill(LB1)?;
    pair.wait_powered_off(LB1)?;
    pair.wait_serving(LB2)?;

    set_flush(pair.bed.host(LB2), Flush::Normal)?;
    pair.boot(LB1)?;
    pair.wait_protected()
}

fn voter_without_log_is_replaced(pair: &mut Pair) -> Result<()> {
    pair.cut_power(LB2)?;
    pair.cut_power(LB1)?;
    fs::remove_file(pair.bed.cluster.data_dir(LB1).join("raft.redb"))?;
    pair.boot(LB1)?;
    pair.boot(LB2)?;

    pair.wait_protected()?;
    ensure_contains(
        &pair.bed.cluster.command(LB2, &["events"])?,
        &["took over from lb1, which cannot use its log"],
    )
}

fn node_that_boots_alone_waits(pair: &mut Pair) -> Result<()> {
    [LB2, LB1]
        .into_iter()
        .try_for_each(|node| pair.cut_power(node))?;
    fs::write(pair.power_file(LB1), "on")?;
    pair.boot(LB2)?;
    pair.wait_warning(LB2, "has not reached lb1 since it booted")?;
    pair.ensure_waits(LB2, &[LB1, LB2])?;
    pair.cut_power(LB1)?;
    pair.wait_serving(LB2)?;

    // lb1 continues from a log that lacks lb2's epoch.
    pair.cut_power(LB2)?;
    pair.boot(LB1)?;
    pair.wait_serving(LB1)?;
    pair.boot(LB2)?;
    pair.wait_protected()?;

    // The operator overrides the wait.
    [LB2, LB1]
        .into_iter()
        .try_for_each(|node| pair.cut_power(node))?;
    fs::write(pair.power_file(LB2), "on")?;
    pair.boot(LB1)?;
    pair.wait_warning(LB1, "`hamesh recover`")?;
    pair.bed.cluster.command(LB1, &["recover", "--yes"])?;
    pair.wait_serving(LB1)?;
    pair.boot(LB2)?;
    pair.wait_protected()
}

fn failing_agent_prevents_takeover(pair: &mut Pair) -> Result<()> {
    // The agent reports a missing file as off, like the BMC of another machine.
    pair.configure(
        LB2,
        &pair.power_file(LB1).with_extension("other"),
        Device::Working,
    )?;
    pair.wait_warning(LB2, "cannot take over from lb1 until")?;
    ensure_contains(
        &doctor(&pair.bed, LB2)?,
        &["reports lb1 as off, but it is running"],
    )?;
    pair.configure(LB2, &pair.power_file(LB1), Device::Working)?;
    pair.wait_protected()?;

    let broken = pair.power_file(LB1).with_extension("broken");
    fs::write(&broken, "unknown")?;
    pair.configure(LB2, &broken, Device::Working)?;
    pair.wait_warning(LB2, "failed for action=status")?;
    let partition = pair.partition();
    pair.wait_warning(LB2, "has no quorum")?;
    ensure_fails(
        pair.bed.cluster.command(LB2, &["recover", "--yes"]),
        &["advertise vip.web"],
    )?;
    let _blocked = pair.block_adverts();
    pair.wait_warning(LB2, "failed for action=off")?;
    let cluster = &pair.bed.cluster;
    let doctor = doctor(&pair.bed, LB2)?;
    ensure_contains(&doctor, &["Ignoring unknown option ***"])?;
    let texts = [
        doctor,
        cluster.status_text(LB2, &["--json"])?,
        fs::read_to_string(cluster.log(LB2))?,
    ];
    ensure!(!texts.concat().contains(SECRET), "the secret was disclosed");
    pair.configure(LB2, &pair.power_file(LB1), Device::Hanging)?;
    pair.wait_warning(LB2, "killed after a timeout")?;
    pair.ensure_waits(LB2, &[LB1, LB2])?;

    pair.configure(LB2, &pair.power_file(LB1), Device::Working)?;
    pair.wait_powered_off(LB1)?;
    drop(partition);
    pair.wait_serving(LB2)
}

fn killed_takeover_is_completed_unless_stale(pair: &mut Pair) -> Result<()> {
    let kill_at = |pair: &mut Pair, node: usize, stage: &str| {
        let file = pair.runtime_dir(node).join(RECORD_FILE);
        wait_until(stage, || {
            fs::read_to_string(&file).is_ok_and(|record| record.contains(stage))
        })?;
        pair.bed.cluster.kill(node)
    };
    // The stage is too short to catch, so the test stores it.
    let confirm_and_kill = |pair: &mut Pair, node: usize| -> Result<()> {
        pair.bed.cluster.kill(node)?;
        pair.cut_power(1 - node)?;
        let file = pair.runtime_dir(node).join(RECORD_FILE);
        let mut stored: Value = serde_json::from_slice(&fs::read(&file)?)?;
        stored["record"]["stage"] = "peer_off".into();
        Ok(fs::write(file, stored.to_string())?)
    };
    pair.bed.cluster.kill(LB1)?;
    kill_at(pair, LB2, "powering_off")?;
    pair.bed.cluster.start(LB2, &[])?;
    wait_until("the agent to power off the node", || !pair.is_on(LB1))?;
    confirm_and_kill(pair, LB2)?;
    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_serving(LB2)?;
    pair.boot(LB1)?;
    pair.wait_protected()?;

    // lb1 loses its power just after the confirmation, and lb2 takes over meanwhile.
    pair.move_to_lb2()?;
    pair.bed.cluster.kill(LB2)?;
    wait_until("the agent to power off the node", || !pair.is_on(LB2))?;
    confirm_and_kill(pair, LB1)?;
    pair.cut_power(LB1)?;
    let partition = pair.partition();
    pair.boot(LB2)?;
    pair.wait_serving(LB2)?;
    pair.boot(LB1)?;
    pair.ensure_waits(LB1, &[LB1, LB2])?;
    drop(partition);
    pair.wait_protected()
}

fn maintenance_powers_off_nothing(pair: &mut Pair) -> Result<()> {
    [LB2, LB1]
        .into_iter()
        .try_for_each(|node| pair.bed.cluster.restart(node).map(drop))?;
    pair.wait_protected()?;
    pair.bed.cluster.stop(LB1)?;
    pair.wait_serving(LB2)?;
    let stopped = Instant::now();
    pair.ensure_stay_on(&[LB1, LB2])?;
    pair.bed.ensure_keeps_vip("lb2", stopped)?;
    // A restart without a boot does not wait for the peer.
    pair.bed.cluster.stop(LB2)?;
    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_serving(LB2)?;
    pair.bed.cluster.start(LB1, &[])?;
    pair.wait_protected()?;

    // Without its lease port, lb1 cannot take the vote.
    pair.move_to_lb2()?;
    let topology = &pair.bed.topology;
    let blocked = topology.mesh.cut(
        &[topology.mesh_port(LB1)],
        &[topology.mesh_port(LB2)],
        FrameFilter::Udp(7113),
    );
    pair.bed.cluster.wait(LB2, "a blocked port", |status| {
        status.nodes.iter().any(|node| !node.lease_port_reachable)
    })?;
    pair.bed.cluster.stop(LB2)?;
    pair.wait_warning(LB1, "has no quorum")?;
    pair.ensure_stay_on(&[LB1, LB2])?;
    drop(blocked);
    pair.bed.cluster.start(LB2, &[])?;
    wait_candidates(&pair.bed, LB2, &["lb1", "lb2"])?;
    pair.bed.cluster.command(LB2, &["vip", "unpin", "web"])?;

    pair.bed.cluster.join(WITNESS, &mut |_| {})?;
    pair.bed
        .cluster
        .wait(LB1, "three voters", |status| voters(status).len() == 3)?;
    pair.wait_warning(LB1, "power fencing is inactive")?;
    pair.bed.cluster.kill(LB1)?;
    pair.wait_serving(LB2)?;
    pair.ensure_stay_on(&[LB1, LB2])
}
