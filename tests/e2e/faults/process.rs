//! Daemons that stop, restart, crash or freeze, and kernel state that another program removes.

use super::fixture::{
    Fixture, LB1, LB2, LB3, LEASE, NODES, default_config, extra_group, handover_scenario,
    harmless_scenario, long_lease_config, scenario, scenario_with,
};
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{WITNESS, edit};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::topology::router_addresses;
use hamesh_lab::wait::{TIMEOUT, wait_for, wait_until};
use hamesh_lab::{LAN_NIC, VIP, ruleset};
use nix::sys::signal::Signal;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

pub fn cases() -> Vec<TestCase> {
    let mut cases = vec![
        TestCase::new(
            "faults::negative_control_without_gate_has_two_owners",
            negative_control,
        ),
        scenario("killed_holder_is_replaced", kill_holder),
        scenario_with(
            "new_standby_takes_over_without_an_advertisement",
            rare_advertisements(),
            new_standby,
        ),
        scenario("frozen_holder_is_replaced", freeze_holder),
        scenario(
            "frozen_holder_is_fenced_on_second_interface",
            freeze_with_second_interface,
        )
        .full(),
        scenario(
            "frozen_holder_is_fenced_after_ruleset_flush",
            freeze_after_flush,
        )
        .needs(&["nft"]),
        handover_scenario("stopped_holder_hands_over", |fixture| {
            fixture.expect_failover(|f| f.cluster.stop(LB1))
        }),
        handover_scenario("stop_during_restart_hands_over", stop_during_restart).full(),
        scenario_with(
            "restart_in_place_drops_no_request",
            long_lease_config(),
            |f| restart_in_place(f, 5),
        ),
        scenario_with(
            "twenty_restarts_drop_no_request",
            long_lease_config(),
            |f| restart_in_place(f, 20),
        )
        .full(),
        scenario_with(
            "rolling_upgrade_drops_no_request",
            long_lease_config(),
            rolling_upgrade,
        )
        .full(),
        scenario_with(
            "restart_after_kill_resumes_lease",
            long_lease_config(),
            restart_after_kill,
        )
        .full(),
        scenario_with(
            "idle_directors_commit_no_transaction",
            long_lease_config(),
            stay_idle,
        )
        .needs(&["ip", "nft"])
        .full(),
        scenario("removed_address_is_restored", remove_address).full(),
        scenario(
            "vip_does_not_stay_the_source_address",
            add_host_address_again,
        )
        .full(),
        harmless_scenario("killed_leader_moves_no_vip", kill_leader),
        scenario("killed_holder_that_leads_is_replaced", kill_leading_holder),
        scenario(
            "killed_leader_and_holder_recover_on_restart",
            kill_leader_and_holder,
        )
        .full(),
        scenario("all_nodes_killed_recover_on_restart", kill_all),
        scenario_with(
            "group_of_121_addresses_fails_over",
            many_addresses_config(),
            many_addresses,
        )
        .full(),
    ];
    let name = |point: &str| {
        format!(
            "holder_killed_at_{}_is_replaced",
            point.replace(':', "_step_")
        )
    };
    for point in ["claim:1", "claim:2", "claim:3", "record:1", "record:2"] {
        cases.push(
            scenario(&name(point), move |fixture| {
                kill_during_claim(fixture, point)
            })
            .full(),
        );
    }
    for point in ["release:1", "release:2", "release:3"] {
        cases.push(
            scenario(&name(point), move |fixture| {
                kill_during_release(fixture, point)
            })
            .full(),
        );
    }
    cases
}

/// Shows that the check for two owners can fail: without its gate, a frozen holder answers beside
/// its successor.
fn negative_control(dir: &Path) -> Result<()> {
    let mut fixture = Fixture::start(dir, &default_config())?;
    restart_with_variable(&mut fixture, "HAMESH_UNSAFE_NO_GATE", "1")?;
    fixture.wait_healthy()?;
    fixture.check_single_owner()?;
    fixture.cluster.freeze(LB1)?;
    wait_until("the observer to detect two owners", || {
        fixture.check_single_owner().is_err()
    })
}

/// The VRRP timeout of two minutes outlasts every wait. Without legacy peers, the cluster forms at
/// once.
fn rare_advertisements() -> String {
    edit(
        &default_config(),
        "advertisement_interval = \"1s\"",
        "advertisement_interval = \"40s\"",
    ) + "legacy_peers = []\n"
}

fn new_standby(fixture: &mut Fixture) -> Result<()> {
    let _no_advertisements = fixture.topology.lan.cut_one_way(
        &[fixture.topology.directors[LB1].lan],
        &[fixture.topology.directors[LB2].lan],
        FrameFilter::Vrrp,
    );
    fixture.cluster.stop(LB2)?;
    fixture.write_config(
        LB2,
        &edit(&rare_advertisements(), "legacy_peers = []\n", ""),
    )?;
    fixture
        .cluster
        .command(LB3, &["node", "drain", "lb3", "--force"])?;
    fixture.cluster.start(LB2, &[])?;
    fixture.cluster.wait(LB2, "the admin socket", |_| true)?;
    fixture.cluster.kill(LB1)?;
    fixture.wait_owner(LB2)?;
    fixture
        .cluster
        .command(LB3, &["node", "undrain", "lb3"])
        .map(drop)
}

fn restart_with_variable(fixture: &mut Fixture, variable: &str, value: &str) -> Result<()> {
    fixture.cluster.stop(LB1)?;
    fixture.cluster.start(LB1, &[(variable, value.to_owned())])
}

fn kill_holder(fixture: &mut Fixture) -> Result<()> {
    fixture.expect_lease_expiry(true);
    fixture.expect_failover(|fixture| fixture.cluster.kill(LB1))
}

fn freeze_holder(fixture: &mut Fixture) -> Result<()> {
    fixture.expect_failover(|fixture| fixture.cluster.freeze(LB1))?;
    let state = fixture.cluster.process(LB1)?.state();
    ensure!(
        state == Some('T'),
        "the daemon did not stay frozen: its state is {state:?}"
    );
    Ok(())
}

fn freeze_with_second_interface(fixture: &mut Fixture) -> Result<()> {
    fixture
        .topology
        .lan
        .set_plugged(fixture.topology.directors[LB1].second_lan, true);
    freeze_holder(fixture)
}

/// A firewall flushes the ruleset when it starts.
fn freeze_after_flush(fixture: &mut Fixture) -> Result<()> {
    let nft = |args: &[&str]| fixture.host(LB1).output(Path::new("nft"), args, TIMEOUT);
    for _ in 0..20 {
        // Since Linux 6.9 the gate's tables have an owner, and the flush skips them or fails.
        drop(nft(&["flush", "ruleset"]));
        wait_until("the gate's tables", || {
            nft(&["list", "tables"]).is_ok_and(|tables| tables.contains("hamesh"))
        })?;
    }
    fixture.wait_healthy()?;
    freeze_holder(fixture)
}

/// Depending on the delay, SIGTERM reaches the daemon before or after its exec.
fn stop_during_restart(fixture: &mut Fixture) -> Result<()> {
    for delay in [0, 40, 80, 120, 160, 300].map(Duration::from_millis) {
        fixture.cluster.process(LB1)?.signal(Signal::SIGUSR2)?;
        sleep(delay);
        fixture
            .cluster
            .stop(LB1)
            .with_context(|| format!("stopping {delay:?} after SIGUSR2"))?;
        fixture.wait_owner(LB2)?;
        fixture.recover()?;
    }
    Ok(())
}

fn restart_in_place(fixture: &mut Fixture, times: u32) -> Result<()> {
    fixture.expect_undisturbed(|fixture| {
        for _ in 0..times {
            fixture.cluster.restart(LB1)?;
            fixture.cluster.wait_connected(LB1)?;
        }
        outlast_long_lease(fixture)
    })
}

fn rolling_upgrade(fixture: &mut Fixture) -> Result<()> {
    fixture.expect_undisturbed(|fixture| {
        let before = fixture.cluster.incarnation(LB1)?;
        fixture.write_config(LB1, "[vip.web]\n")?;
        let error = fixture
            .cluster
            .command(LB1, &["upgrade"])
            .err()
            .context("an invalid configuration was accepted")?;
        ensure_contains(
            &format!("{error:#}"),
            &["exit status: 1", "config check", "keeps running"],
        )?;
        ensure!(
            fixture.cluster.incarnation(LB1)? == before,
            "the daemon restarted"
        );
        fixture.write_config(LB1, &long_lease_config())?;
        for node in NODES {
            let before = fixture.cluster.incarnation(node)?;
            fixture.cluster.command(node, &["upgrade"])?;
            ensure!(
                fixture.cluster.incarnation(node)? > before,
                "the command returned before the restart"
            );
        }

        refuse_reload_that_cannot_restart(fixture)?;
        reload_all_nodes_at_once(fixture)?;
        outlast_long_lease(fixture)
    })
}

fn refuse_reload_that_cannot_restart(fixture: &Fixture) -> Result<()> {
    let before = fixture.cluster.incarnation(LB1)?;
    let error = fixture
        .reload(LB1, &default_config())
        .err()
        .context("the holder accepted another lease duration")?;
    ensure_contains(
        &format!("{error:#}"),
        &["exit status: 1", "lease.ttl", "systemctl restart hamesh"],
    )?;

    fixture.wait_warning(LB1, &["[lease] in", "is not in effect"])?;
    ensure!(
        fixture.cluster.incarnation(LB1)? == before,
        "the daemon restarted"
    );
    Ok(())
}

/// Changes a setting that needs a restart, as a configuration management tool would.
fn reload_all_nodes_at_once(fixture: &Fixture) -> Result<()> {
    let cluster = &fixture.cluster;
    let config = edit(
        &long_lease_config(),
        "damping = \"0s\"",
        "damping = \"1ms\"",
    );
    let mut incarnations = Vec::new();
    for node in NODES {
        fixture.write_config(node, &config)?;
        incarnations.push((node, cluster.incarnation(node)?));
    }

    for node in [WITNESS, LB2, LB3] {
        cluster.process(node)?.signal(Signal::SIGHUP)?;
    }
    let output = cluster.command(LB1, &["reload"])?;
    ensure_contains(&output, &["to change [lease]", "lb1 has restarted"])?;

    for (node, before) in incarnations {
        cluster.wait(node, "a new incarnation", |status| {
            status.incarnation(cluster.name(node)).ok() > Some(before)
        })?;
    }
    Ok(())
}

fn restart_after_kill(fixture: &mut Fixture) -> Result<()> {
    fixture.expect_undisturbed(|fixture| {
        fixture.cluster.kill(LB1)?;
        fixture.recover()?;
        outlast_long_lease(fixture)
    })
}

/// Shows that the new process renews the lease, by watching for longer than the old process's last
/// renewal is valid.
fn outlast_long_lease(fixture: &Fixture) -> Result<()> {
    fixture.expect_owner_stays(LB1)?;
    fixture.expect_owner_stays(LB1)
}

fn stay_idle(fixture: &mut Fixture) -> Result<()> {
    let directors = [LB1, LB2, LB3].map(|node| fixture.host(node));
    let generations =
        || -> Result<Vec<u32>> { directors.into_iter().map(ruleset::generation).collect() };
    for director in directors {
        ruleset::wait_for_frames(director)?;
    }
    // The holder removes the hooks for idle VIPs at a renewal after its claim.
    fixture.expect_owner_stays(LB1)?;

    let before = generations()?;
    outlast_long_lease(fixture)?;
    let after = generations()?;
    ensure!(
        before == after,
        "the generations changed from {before:?} to {after:?}"
    );
    Ok(())
}

fn remove_address(fixture: &mut Fixture) -> Result<()> {
    let before = fixture.grant(LB1)?;
    ensure!(
        fixture.host(LB1).remove_address(LAN_NIC, VIP)?,
        "the holder did not have the address"
    );
    fixture.wait_address(LB1, &format!("{VIP}/24"), true)?;
    fixture.wait_owner(LB1)?;
    ensure!(
        fixture.grant(LB1)? == before,
        "the address was restored under a new grant"
    );
    Ok(())
}

/// The kernel makes the VIP the primary address when the holder's own address is removed.
fn add_host_address_again(fixture: &mut Fixture) -> Result<()> {
    let own = router_addresses(false).directors[LB1];
    let host = fixture.host(LB1);
    host.bash(&format!(
        "printf 'address %s {own}/24 dev {LAN_NIC}\\n' del add | ip -batch -"
    ))?;

    wait_for("the host's own address to be the source", || {
        let route = host.bash("ip route get 10.77.0.200")?;
        ensure_contains(&route, &[&format!("src {own} ")])
    })?;
    fixture.wait_address(LB1, &format!("{VIP}/24"), true)?;
    fixture.wait_owner(LB1)
}

/// Leadership also prefers nodes that hold no VIP: first a standby, then the witness again.
fn kill_leader(fixture: &mut Fixture) -> Result<()> {
    fixture.cluster.kill(WITNESS)?;
    let standbys = [LB2, LB3].map(|node| Some(fixture.cluster.name(node)));
    fixture.cluster.wait(LB1, "a standby to lead", |status| {
        standbys.contains(&status.cluster.leader.as_deref())
    })?;
    fixture.expect_owner_stays(LB1)?;
    fixture.cluster.start(WITNESS, &[])?;
    fixture.wait_leader(WITNESS)
}

/// Leadership goes to the voter that is not drained and has the fewest leases, so this forces it
/// onto the holder.
fn kill_leading_holder(fixture: &mut Fixture) -> Result<()> {
    let mut config = default_config();
    for (number, priorities) in (1..).zip(["lb2 = 100", "lb2 = 100", "lb3 = 100", "lb3 = 100"]) {
        config += &extra_group(number, &[&format!("10.77.0.20{number}/24")], priorities);
    }
    fixture.reload_all(&config)?;
    fixture.cluster.wait(LB1, "five held groups", |status| {
        status
            .vips
            .iter()
            .filter(|vip| vip.holder.is_some())
            .count()
            == 5
    })?;
    fixture
        .cluster
        .command(LB1, &["node", "drain", fixture.cluster.name(WITNESS)])?;
    fixture.wait_leader(LB1)?;
    kill_holder(fixture)
}

fn kill_leader_and_holder(fixture: &mut Fixture) -> Result<()> {
    fixture.cluster.kill(WITNESS)?;
    fixture.cluster.kill(LB1)?;
    let holder = fixture.cluster.name(LB1).to_owned();
    wait_until("the holder's gate to close", || {
        !fixture.topology.observer.owners().contains(&holder)
    })?;
    fixture.recover()
}

fn kill_all(fixture: &mut Fixture) -> Result<()> {
    NODES
        .into_iter()
        .try_for_each(|node| fixture.cluster.kill(node))?;
    fixture.expect_silence_after(LEASE)?;
    fixture.recover()
}

fn many_addresses_config() -> String {
    let addresses: String = (1..=120)
        .map(|host| format!(", \"10.77.1.{host}/24\""))
        .collect();
    edit(&default_config(), "/24\"", &format!("/24\"{addresses}"))
}

fn many_addresses(fixture: &mut Fixture) -> Result<()> {
    fixture.move_vip(LB2)?;
    fixture.cluster.kill(LB2)?;
    fixture.wait_owner(LB1)?;
    let held = fixture
        .cluster
        .status(WITNESS)?
        .vip()
        .context("no VIP group")?
        .addresses
        .len();
    ensure!(held == 121, "{held} addresses are held");
    fixture.wait_address(LB1, "10.77.1.120/24", true)?;
    fixture.unpin_vip()
}

/// The preferred director returns, preempts, and crashes while it claims the VIP.
fn kill_during_claim(fixture: &mut Fixture, point: &str) -> Result<()> {
    restart_with_variable(fixture, "HAMESH_KILL_POINT", point)?;
    expect_crash_and_takeover(fixture)
}

fn kill_during_release(fixture: &mut Fixture, point: &str) -> Result<()> {
    restart_with_variable(fixture, "HAMESH_KILL_POINT", point)?;
    fixture.wait_healthy()?;
    fixture.cluster.process(LB1)?.signal(Signal::SIGTERM)?;
    expect_crash_and_takeover(fixture)
}

fn expect_crash_and_takeover(fixture: &mut Fixture) -> Result<()> {
    let exit = fixture
        .cluster
        .process_mut(LB1)?
        .wait(TIMEOUT)?
        .context("the kill point was not reached")?;
    ensure!(
        exit.signal() == Some(libc::SIGKILL),
        "the daemon ended with {exit}, not at the kill point"
    );
    fixture
        .cluster
        .wait(LB2, "the session of lb1 to end", |status| {
            status.vip().is_some_and(|vip| {
                vip.candidates
                    .iter()
                    .all(|candidate| candidate.node != "lb1")
            })
        })?;
    fixture.wait_owner(LB2)
}
