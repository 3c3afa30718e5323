//! keepalived's `use_vmac_addr`: a VIP on another LAN than the advertisements has a virtual MAC
//! there too. The lease fences the device that carries it.

use super::fixture::{Fixture, HIGH_PRIORITY, PEER, Protocol, check_capture, new_topology};
use super::inside_lan::{INSIDE_NIC, INSIDE_VIP, InsideLan};
use crate::harness::TestCase;
use crate::vrrp::{V3, V3_VMAC, ensure_no_director_overlap, run_on, stop_keepalived};
use anyhow::{Context, Result, ensure};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{wait_for, wait_until};
use hamesh_lab::{PREFIX, VRID};
use std::fs;
use std::path::Path;
use std::time::Instant;

type Scenario = fn(&mut Fixture, &InsideLan) -> Result<()>;

pub fn cases() -> Vec<TestCase> {
    let case = |name: &str, scenario: Scenario| {
        TestCase::new(name, move |dir| arp_uses_virtual_mac(dir, scenario))
            .needs(&["tshark", "ip"])
            .full()
    };
    vec![
        case("interop::vmac_addr_follows_reloads", follows_reloads),
        case("interop::vmac_addr_follows_failovers", follows_failovers),
        case("interop::vmac_addr_matches_keepalived", matches_keepalived).needs(&["keepalived"]),
    ]
}

/// Runs `scenario`, and checks that all captured ARP packets for the inside VIP carry the virtual
/// MAC.
fn arp_uses_virtual_mac(dir: &Path, scenario: Scenario) -> Result<()> {
    let protocol = Protocol::fast(V3_VMAC);
    let topology = new_topology(dir, protocol)?;
    let inside = InsideLan::attach(&topology)?;
    let capture = dir.join("inside.pcap");
    inside.switch.start_capture(&capture, &[FrameFilter::Arp])?;
    let mut fixture = Fixture::start_on(
        topology,
        protocol,
        &cluster_toml(V3_VMAC, &PRIORITIES, None),
    )?;
    inside.wait_owner_of_both(&fixture.topology, "lb1")?;
    wait_announcement(&fixture, &inside, "lb1")?;

    scenario(&mut fixture, &inside)?;

    inside.switch.finish_capture()?;
    let from_vip = format!("arp.src.proto_ipv4 == {INSIDE_VIP}");
    check_capture(
        &capture,
        &from_vip,
        1,
        &format!("{from_vip} && arp.src.hw_mac != 00:00:5e:00:01:{VRID:02x}"),
    )?;
    ensure_no_director_overlap(&inside.observer, fixture.started).context("on the inside LAN")?;
    fixture.finish()
}

/// Reloads swap two priorities and add an address, then remove the outside virtual MAC, then
/// restore it.
fn follows_reloads(fixture: &mut Fixture, inside: &InsideLan) -> Result<()> {
    const EXTRA_ADDRESS: &str = "10.77.0.104/24";
    let swapped = [PRIORITIES[1], PRIORITIES[0], PRIORITIES[2]];
    for (variant, priorities, extra, owner) in [
        (V3_VMAC, swapped, Some(EXTRA_ADDRESS), 1),
        (V3, PRIORITIES, None, 0),
        (V3_VMAC, PRIORITIES, None, 0),
    ] {
        // A change of `virtual_mac` interrupts the VIPs, so it needs `--force`.
        let toml = cluster_toml(variant, &priorities, extra);
        for node in 0..PRIORITIES.len() {
            fs::write(fixture.cluster.cluster_file(node), &toml)?;
            fixture.cluster.command(node, &["reload", "--force"])?;
        }

        let host = &fixture.topology.directors[owner].host;
        wait_for("the reloaded addresses and devices", || {
            let addresses = run_on(host, "ip", &["address"])?;
            let actual = (
                addresses.contains(EXTRA_ADDRESS),
                addresses.contains(&format!("vrrp.{VRID}@")),
            );
            ensure!(
                actual == (extra.is_some(), variant.vmac),
                "{} has:\n{addresses}",
                host.name()
            );
            Ok(())
        })?;
        inside.wait_owner_of_both(&fixture.topology, host.name())?;
    }
    Ok(())
}

fn follows_failovers(fixture: &mut Fixture, inside: &InsideLan) -> Result<()> {
    let Fixture {
        cluster, topology, ..
    } = fixture;
    cluster.freeze(0)?;
    inside
        .wait_owner_of_both(topology, "lb2")
        .context("after freezing lb1")?;
    cluster.thaw(0)?;
    inside
        .wait_owner_of_both(topology, "lb1")
        .context("after resuming lb1")?;
    cluster.kill(0)?;
    inside
        .wait_owner_of_both(topology, "lb2")
        .context("after killing lb1")?;
    cluster.start(0, &[])?;
    inside
        .wait_owner_of_both(topology, "lb1")
        .context("after starting lb1")?;

    let host = &topology.directors[0].host;
    host.set_link_up(INSIDE_NIC, false)?;
    inside
        .wait_owner_of_both(topology, "lb2")
        .context("with the parent interface down")?;
    host.set_link_up(INSIDE_NIC, true)?;
    inside
        .wait_owner_of_both(topology, "lb1")
        .context("with the parent interface up")?;

    let device = format!("vrrp1.{VRID}");
    run_on(host, "ip", &["link", "del", &device])?;
    wait_until("the device to be recreated with the VIP", || {
        run_on(host, "ip", &["address", "show", &device])
            .is_ok_and(|list| list.contains(&INSIDE_VIP.to_string()))
    })?;
    inside
        .wait_owner_of_both(topology, "lb1")
        .context("after deleting the device")
}

fn matches_keepalived(fixture: &mut Fixture, inside: &InsideLan) -> Result<()> {
    let options = format!(
        "use_vmac_addr\nvirtual_ipaddress_excluded {{\n{INSIDE_VIP}/{PREFIX} dev {INSIDE_NIC}\n}}\n"
    );
    let keepalived = fixture.start_keepalived(HIGH_PRIORITY, &options)?;
    inside.wait_owner_of_both(&fixture.topology, PEER)?;
    wait_announcement(fixture, inside, PEER)?;
    stop_keepalived(keepalived)?;
    inside.wait_owner_of_both(&fixture.topology, "lb1")
}

fn cluster_toml(variant: VrrpVariant, priorities: &[u8], extra_address: Option<&str>) -> String {
    let inside = format!("{INSIDE_VIP}/{PREFIX} dev vrrp1.{VRID}@{INSIDE_NIC}");
    let excluded: Vec<&str> = [inside.as_str()].into_iter().chain(extra_address).collect();
    Protocol::fast(variant)
        .cluster_toml(priorities, &format!("excluded_addresses = {excluded:?}\n"))
}

fn wait_announcement(fixture: &Fixture, inside: &InsideLan, sender: &str) -> Result<()> {
    wait_until(
        &format!("gratuitous ARP from {sender} on the inside LAN"),
        || {
            inside
                .observer
                .announcements(fixture.started, Instant::now())
                .iter()
                .any(|(_, host)| host == sender)
        },
    )
}
