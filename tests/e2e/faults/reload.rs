//! Configuration changes while the VIP is held.

use super::admin::AdminConnection;
use super::fixture::{
    Fixture, LB1, LB2, LB3, NODES, extra_group, handover_scenario, long_lease_config,
};
use super::tokens::SYNC_GROUP;
use crate::harness::{TestCase, report_latency};
use crate::testbed::{ensure_fails, ip};
use anyhow::{Result, ensure};
use hamesh_lab::GROUP;
use hamesh_lab::cluster::{WITNESS, edit};
use hamesh_lab::status::VipStatus;
use hamesh_lab::wait::{wait_for, wait_until};
use hamesh_lab::{LAN_NIC, VRID};
use nix::sys::signal::Signal;
use std::fs;
use std::time::Instant;

/// The address that the observer and the clients use.
const FIRST: &str = "10.77.0.100/24";
const SECOND: &str = "10.77.0.101/24";
const THIRD: &str = "10.77.0.102/24";
const STATIC: &str = "10.77.9.9/32";
const EXTRA_GROUP: &str = "extra1";

pub fn cases() -> Vec<TestCase> {
    vec![
        seamless_reload("invalid_reload_changes_nothing", invalid_files),
        seamless_reload("typing_error_on_all_nodes_keeps_the_vip", typing_errors).full(),
        handover_scenario("forced_reload_accepts_a_fault", forced_fault).full(),
        seamless_reload("reloaded_settings_keep_the_lease", changed_settings).full(),
        seamless_reload(
            "added_and_removed_address_keep_the_lease",
            add_and_remove_address,
        )
        .full(),
        seamless_reload("address_moved_between_groups_keeps_the_lease", move_address).full(),
        handover_scenario(
            "addresses_swapped_between_groups_are_served",
            swap_addresses,
        )
        .full(),
        handover_scenario(
            "standby_takes_over_sync_group_added_by_reload",
            add_sync_group,
        )
        .full(),
        handover_scenario(
            "rolling_restart_with_new_address_hands_over",
            rolling_restart,
        )
        .full(),
    ]
}

/// A test in which the holder keeps serving, neither restarts nor resigns, and still advertises
/// afterwards.
fn seamless_reload(name: &str, change: fn(&mut Fixture) -> Result<()>) -> TestCase {
    handover_scenario(name, move |fixture| {
        let start = Instant::now();
        let incarnation = fixture.cluster.incarnation(LB1)?;
        fixture.expect_undisturbed(change)?;
        let end = Instant::now();
        let adverts = wait_for("an advertisement after the reload", || {
            let mut adverts = fixture.topology.observer.adverts(start, Instant::now());
            adverts.retain(|advert| advert.header.vrid == VRID);
            ensure!(
                adverts.last().is_some_and(|advert| advert.at > end),
                "none was sent"
            );
            Ok(adverts)
        })?;
        ensure!(
            fixture.cluster.incarnation(LB1)? == incarnation,
            "the reload restarted the daemon"
        );
        let unexpected = adverts
            .iter()
            .find(|advert| advert.host != "lb1" || advert.header.priority == 0);
        ensure!(
            unexpected.is_none(),
            "unexpected advertisement: {unexpected:?}"
        );
        if let Some(spacing) = adverts
            .array_windows()
            .map(|[first, second]| second.at - first.at)
            .max()
        {
            report_latency("longest advertisement interval", spacing);
        }
        Ok(())
    })
}

fn one_group(addresses: &[&str]) -> String {
    edit(
        &long_lease_config(),
        &format!("{:?}", [FIRST]),
        &format!("{addresses:?}"),
    )
}

fn two_groups(main: &[&str], extra: &[&str]) -> String {
    one_group(main) + &extra_group(1, extra, "lb1 = 200, lb2 = 150, lb3 = 100")
}

fn invalid_files(fixture: &mut Fixture) -> Result<()> {
    let valid = long_lease_config();
    // Putting a held group into a sync group would require a new lease.
    let sync_group = format!("{valid}[sync.all]\nvips = [\"{GROUP}\"]\n");
    for invalid in [
        "",
        "[vip.web",
        "[vip.web]\ninterface = 5\n",
        "[lease]\nttl = \"2s\"\n",
        &sync_group,
    ] {
        ensure!(
            fixture.reload(LB1, invalid).is_err(),
            "this cluster.toml was accepted: {invalid:?}"
        );
    }
    fs::remove_file(fixture.cluster.cluster_file(LB1))?;
    ensure!(
        fixture.cluster.command(LB1, &["reload"]).is_err(),
        "a missing cluster.toml was accepted"
    );
    fixture.write_config(LB1, &valid)?;
    expect_nothing_to_reload(fixture)
}

fn typing_errors(fixture: &mut Fixture) -> Result<()> {
    let valid = long_lease_config();
    let script = "track = [{ script = 'app' }]\n[track_script.app]\ncommand = ['/bin/false']\n";
    ip(
        fixture.host(LB1),
        "link add spare type veth peer name spare1",
    )?;

    for (text, reason) in [
        (edit(&valid, LAN_NIC, "eht0"), "eht0 does not exist"),
        (edit(&valid, LAN_NIC, "spare"), "spare is down"),
        (
            format!("{valid}track = [{{ process = 'haprxy' }}]\n"),
            "haprxy is not running",
        ),
        (format!("{valid}{script}"), "script app fails"),
    ] {
        fixture.reload(LB2, &text)?;
        fixture.reload(LB3, &text)?;
        fixture.write_config(LB1, &text)?;
        let result = fixture.cluster.command(LB1, &["reload"]);
        ensure_fails(result, &[reason, "hamesh reload --force"])?;
    }

    fixture.write_config(LB1, &valid)?;
    expect_nothing_to_reload(fixture)?;
    fixture.reload_all(&valid)
}

fn forced_fault(fixture: &mut Fixture) -> Result<()> {
    let valid = long_lease_config();
    fixture.write_config(LB1, &format!("{valid}track = [{{ process = 'haprxy' }}]\n"))?;
    fixture.cluster.command(LB1, &["reload", "--force"])?;
    fixture.wait_owner(LB2)?;
    fixture.reload(LB1, &valid)
}

fn expect_nothing_to_reload(fixture: &Fixture) -> Result<()> {
    let output = fixture.cluster.command(LB1, &["reload"])?;
    ensure!(
        output.contains("no changes"),
        "the running configuration differed from the file: {output}"
    );
    Ok(())
}

fn changed_settings(fixture: &mut Fixture) -> Result<()> {
    let original = long_lease_config();
    let changed = edit(
        &edit(&one_group(&["10.77.0.100/25"]), "\"1s\"", "\"500ms\""),
        "lb1 = 200",
        "lb1 = 210",
    );
    for (config, priority) in [(&changed, 210), (&original, 200)] {
        let start = Instant::now();
        fixture.write_config(LB1, config)?;
        fixture.cluster.process(LB1)?.signal(Signal::SIGHUP)?;
        wait_until("advertisements with the reloaded priority", || {
            let adverts = fixture.topology.observer.adverts(start, Instant::now());
            adverts
                .iter()
                .filter(|advert| advert.header.priority == priority)
                .count()
                >= 2
        })?;
        expect_nothing_to_reload(fixture)?;
    }

    // A restart would close this connection.
    let mut connection = AdminConnection::open(&fixture.cluster.socket(LB1))?;
    let with_static = format!(
        "{original}[interface.{LAN_NIC}]\ndown_delay = \"1s\"\n[static.lb1]\naddresses = [\"{STATIC} dev {LAN_NIC}\"]\n"
    );
    for (config, present) in [(&with_static, true), (&original, false)] {
        fixture.write_config(LB1, config)?;
        fixture.cluster.command(LB1, &["reload"])?;
        fixture.wait_address(LB1, STATIC, present)?;
        ensure!(
            connection.request("GET", "/v1/status", "").is_ok(),
            "the reload restarted the daemon"
        );
    }
    Ok(())
}

fn add_and_remove_address(fixture: &mut Fixture) -> Result<()> {
    for addresses in [&[FIRST, SECOND][..], &[FIRST]] {
        fixture.reload_all(&one_group(addresses))?;
        fixture.wait_address(LB1, SECOND, addresses.contains(&SECOND))?;
        fixture.wait_healthy()?;
    }
    Ok(())
}

fn move_address(fixture: &mut Fixture) -> Result<()> {
    move_and_return(
        fixture,
        SECOND,
        &two_groups(&[FIRST, SECOND], &[THIRD]),
        &two_groups(&[FIRST], &[SECOND, THIRD]),
    )
}

fn swap_addresses(fixture: &mut Fixture) -> Result<()> {
    // With legacy peers, the holder of each group would also advertise the group's previous address.
    // The groups can pass through different standbys, so that host may not serve the address.
    let without_peers = |config: String| edit(&config, "\nvrid = ", "\nlegacy_peers = []\nvrid = ");

    move_and_return(
        fixture,
        FIRST,
        &without_peers(two_groups(&[FIRST], &[THIRD])),
        &without_peers(two_groups(&[THIRD], &[FIRST])),
    )
}

/// Reloads configurations that have `address` in the main group, in the extra group, and in the
/// main group again.
fn move_and_return(fixture: &Fixture, address: &str, in_main: &str, in_extra: &str) -> Result<()> {
    let ip = address.trim_end_matches("/24");
    for (config, group) in [(in_main, GROUP), (in_extra, EXTRA_GROUP), (in_main, GROUP)] {
        fixture.reload_all(config)?;
        let is_settled = |vip: &VipStatus| {
            let has_address = vip.addresses.iter().any(|held| held.starts_with(ip));
            vip.holder.as_deref() == Some("lb1")
                && vip.state == "MASTER"
                && has_address == (vip.name == group)
        };
        fixture.cluster.wait(
            LB1,
            &format!("both groups, with {address} in {group}"),
            |status| status.vips.len() == 2 && status.vips.iter().all(is_settled),
        )?;
        fixture.wait_address(LB1, address, true)?;
        fixture.wait_healthy()?;
    }
    Ok(())
}

/// The standbys reload. The holder rejects this change, so it is stopped instead.
fn add_sync_group(fixture: &mut Fixture) -> Result<()> {
    let incarnation = fixture.cluster.incarnation(LB2)?;
    let separate = two_groups(&[FIRST], &[SECOND]);
    // lb1 reloads first, so that no standby ever holds the extra group.
    fixture.reload(LB1, &separate)?;
    fixture.wait_address(LB1, SECOND, true)?;
    fixture.reload_all(&separate)?;

    let synced = format!(
        "{separate}[sync.{SYNC_GROUP}]\nvips = {:?}\n",
        [GROUP, EXTRA_GROUP]
    );
    fixture.expect_undisturbed(|fixture| {
        [WITNESS, LB3, LB2]
            .into_iter()
            .try_for_each(|node| fixture.reload(node, &synced))?;
        fixture.expect_owner_stays(LB1)
    })?;
    fixture.write_config(LB1, &synced)?;
    fixture.cluster.stop(LB1)?;
    fixture.wait_owner(LB2)?;
    fixture.wait_address(LB2, SECOND, true)?;
    fixture.cluster.wait(
        LB2,
        "both instances in MASTER under the sync group's lease",
        |status| {
            let is_synced = |vip: &VipStatus| {
                vip.sync.as_deref() == Some(SYNC_GROUP) && vip.holder.as_deref() == Some("lb2")
            };
            status
                .vips
                .iter()
                .filter(|vip| is_synced(vip) && vip.state == "MASTER")
                .count()
                == 2
        },
    )?;
    ensure!(
        fixture.cluster.incarnation(LB2)? == incarnation,
        "the reload restarted the daemon"
    );
    Ok(())
}

fn rolling_restart(fixture: &mut Fixture) -> Result<()> {
    for node in NODES {
        fixture.write_config(node, &one_group(&[FIRST, SECOND]))?;
        fixture.cluster.stop(node)?;
        fixture.cluster.start(node, &[])?;
        fixture.cluster.wait_all_connected()?;
    }
    fixture.wait_address(LB1, SECOND, true)
}
