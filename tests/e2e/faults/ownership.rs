//! Addresses and devices that hamesh did not create.

use super::fixture::{Fixture, LB1, LB2, LB3, default_config, extra_group, scenario};
use super::rollout::{REFUSED, apply};
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::edit;
use hamesh_lab::topology::router_addresses;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, MESH_NIC};
use nix::sys::signal::Signal;
use std::fs;

const SPARE: &str = "10.77.0.101/24";

pub fn cases() -> Vec<TestCase> {
    vec![
        scenario("taken_address_or_device_name_is_refused", taken).full(),
        scenario(
            "own_address_listed_as_vip_survives_crash_and_stop",
            own_address,
        )
        .full(),
        scenario("vip_left_by_keepalived_is_removed", keepalived_leftover).full(),
    ]
}

fn taken(fixture: &mut Fixture) -> Result<()> {
    fixture.host(LB1).bash("ip link add br9 type bridge")?;
    let with_device = |name| {
        default_config()
            + &extra_group(1, &[SPARE], "lb1 = 100")
            + &format!("virtual_mac = '{name}'\n")
    };
    let own = router_addresses(false).directors[LB1];
    let with_own_address = default_config() + &extra_group(1, &[&format!("{own}/24")], "lb2 = 100");

    fixture.expect_undisturbed(|fixture| {
        for (text, phrase) in [
            (
                with_device(MESH_NIC),
                format!("the interface {MESH_NIC} already exists"),
            ),
            (
                with_device("br9"),
                "the interface br9 already exists".to_owned(),
            ),
            (
                with_own_address,
                format!("{own} is this host's own address on {LAN_NIC}"),
            ),
        ] {
            apply(
                fixture,
                LB2,
                &text,
                &["--force"],
                REFUSED,
                &["error: lb1: ", &phrase],
            )?;
            fixture.write_config(LB1, &text)?;
            for command in ["reload", "upgrade"] {
                let error = fixture
                    .cluster
                    .command(LB1, &[command])
                    .err()
                    .context("the file was accepted")?;
                ensure_contains(&format!("{error:#}"), &[&phrase])?;
            }
        }
        fixture.reload(LB1, &default_config())
    })
}

/// The file is edited while the node is stopped, so no command can refuse it.
fn own_address(fixture: &mut Fixture) -> Result<()> {
    let ensure_unchanged = |fixture: &Fixture| {
        let shown = fixture.host(LB3).bash(&format!(
            "ip -oneline address show to {SPARE} label {LAN_NIC} permanent"
        ))?;
        ensure!(
            shown.contains(SPARE),
            "the address was changed or removed: {shown}"
        );
        Ok(())
    };
    let wait_claims = |fixture: &Fixture, count| {
        wait_for("lb3 to serve the address", || {
            ensure!(
                fixture.log(LB3).matches("group claimed").count() >= count,
                "it has not claimed the group"
            );
            Ok(())
        })
    };
    fixture.cluster.stop(LB3)?;
    fixture
        .host(LB3)
        .bash(&format!("ip address add {SPARE} dev {LAN_NIC}"))?;
    fixture.write_config(
        LB3,
        &(default_config() + &extra_group(1, &[SPARE], "lb3 = 100")),
    )?;

    fixture.cluster.start(LB3, &[])?;
    wait_claims(fixture, 1)?;
    fixture.wait_warning(LB3, &["was not added by hamesh"])?;
    ensure_unchanged(fixture)?;

    fixture
        .cluster
        .process(LB3)?
        .signal_daemon(Signal::SIGKILL)?;
    wait_claims(fixture, 2)?;
    fixture.cluster.stop(LB3)?;
    ensure_unchanged(fixture)?;
    fixture.write_config(LB3, &default_config())
}

fn keepalived_leftover(fixture: &mut Fixture) -> Result<()> {
    fixture.cluster.stop(LB3)?;
    let instance =
        format!("interface {LAN_NIC}\nvirtual_router_id 9\nvirtual_ipaddress {{\n{SPARE}\n}}");
    let node_file = fixture.cluster.config_file(LB3);
    fs::write(
        node_file.with_file_name("keepalived.conf"),
        format!("vrrp_instance old {{\n{instance}\n}}\n"),
    )?;
    let settings = edit(
        &fs::read_to_string(&node_file)?,
        "[node]",
        "[node]\nkeepalived_config = 'keepalived.conf'",
    );
    fs::write(node_file, settings)?;
    fixture
        .host(LB3)
        .bash(&format!("ip address add {SPARE} dev {LAN_NIC}"))?;

    fixture.cluster.start(LB3, &[])?;
    fixture.wait_healthy()?;
    fixture.cluster.stop(LB3)?;
    fixture.wait_address(LB3, SPARE, false)
}
