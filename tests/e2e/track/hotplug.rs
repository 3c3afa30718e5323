//! A VIP group is in FAULT while its interface is missing, and recovers without a reload when the
//! interface appears.

use super::{wait_address, wait_address_removed};
use crate::harness::{TestCase, hamesh, report_latency};
use crate::testbed::{LB1, Testbed, UPLINK, add_uplink, base_config, ensure_contains, ip, network};
use anyhow::Result;
use hamesh_lab::cluster::Cluster;
use hamesh_lab::topology::router_addresses;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, PREFIX, VIP, VRID};
use std::path::Path;
use std::time::Instant;

const VIRTUAL_MAC: VrrpVariant = VrrpVariant {
    vmac: true,
    ..VrrpVariant::V3
};
const RENAMED_NIC: &str = "renamed0";

pub fn cases() -> Vec<TestCase> {
    let mut cases = vec![
        TestCase::new(
            "track::deleted_vmac_device_is_recreated",
            deleted_vmac_device_is_recreated,
        ),
        TestCase::new(
            "track::group_added_by_reload_waits_for_interface",
            group_added_by_reload_waits_for_interface,
        ),
        TestCase::new(
            "track::unusable_tunnel_stops_only_its_own_groups",
            unusable_tunnel_stops_only_its_own_groups,
        )
        .needs_root(),
    ];
    for (suffix, variant) in [("", VrrpVariant::V3), ("_with_vmac", VIRTUAL_MAC)] {
        cases.push(TestCase::new(
            format!("track::missing_interface_causes_fault{suffix}"),
            move |dir| missing_interface_causes_fault(dir, variant),
        ));
        cases.push(TestCase::new(
            format!("track::renamed_interface_loses_vip{suffix}"),
            move |dir| renamed_interface_loses_vip(dir, variant),
        ));
    }
    cases
        .into_iter()
        .map(|case| case.full().needs(&["ip"]))
        .collect()
}

fn missing_interface_causes_fault(dir: &Path, variant: VrrpVariant) -> Result<()> {
    let topology = network(dir)?;
    let delete = format!("link del {LAN_NIC}");
    ip(&topology.directors[LB1].host, &delete)?;
    let bed = Testbed::new(topology, "lb2", |topology| {
        Cluster::form(topology, hamesh(), &base_config(variant), |_| {})
    })?;
    bed.wait_state(LB1, "FAULT", &["interface eth0 does not exist"])?;
    create_interface(&bed)?;
    wait_recovery(&bed, "the interface appears")?;

    ip(bed.host(LB1), &delete)?;
    bed.topology.wait_owner("lb2")?;
    create_interface(&bed)?;
    wait_recovery(&bed, "the interface is recreated")?;
    bed.ensure_never_two_owners()
}

fn renamed_interface_loses_vip(dir: &Path, variant: VrrpVariant) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &base_config(variant))?;
    let host = bed.host(LB1);
    let rename = |from: &str, to: &str| ip(host, &format!("link set {from} name {to}"));
    rename(LAN_NIC, RENAMED_NIC)?;
    bed.topology.wait_owner("lb2")?;
    wait_address_removed(host, RENAMED_NIC, VIP)?;
    rename(RENAMED_NIC, LAN_NIC)?;
    wait_recovery(&bed, "the interface is renamed back")?;

    rename(LAN_NIC, RENAMED_NIC)?;
    ip(host, &format!("address flush dev {RENAMED_NIC}"))?;
    bed.topology.wait_owner("lb2")?;
    create_interface(&bed)?;
    wait_recovery(&bed, "another interface takes the name")?;
    wait_address_removed(host, RENAMED_NIC, VIP)?;
    if variant.vmac {
        wait_vmac_device(&bed)?;
    }
    bed.ensure_never_two_owners()
}

fn deleted_vmac_device_is_recreated(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &base_config(VIRTUAL_MAC))?;
    let (host, device) = (bed.host(LB1), format!("vrrp.{VRID}"));
    ip(host, &format!("link del {device}"))?;
    let deleted = Instant::now();
    wait_vmac_device(&bed)?;
    report_latency("virtual MAC device is recreated", deleted.elapsed());
    wait_address(host, &device, VIP)?;
    bed.topology.wait_owner("lb1")?;

    host.set_link_up(&device, false)?;
    bed.topology.wait_owner("lb2")?;
    host.set_link_up(&device, true)?;
    wait_recovery(&bed, "the virtual MAC device is set up")?;
    bed.ensure_never_two_owners()
}

fn group_added_by_reload_waits_for_interface(dir: &Path) -> Result<()> {
    let config = base_config(VrrpVariant::V3);
    let bed = Testbed::form(network(dir)?, &config)?;
    let wait_states = |states: &[&str]| {
        bed.cluster.wait(LB1, &states.join(" or "), |status| {
            status
                .vips
                .iter()
                .any(|vip| vip.name == "late" && states.contains(&vip.state.as_str()))
        })
    };
    bed.reload_all(&format!(
        "{config}[vip.late]\ninterface = \"{UPLINK}\"\nvrid = 60\naddresses = [\"10.99.0.100/24\"]\n"
    ))?;
    let reloaded = Instant::now();
    wait_states(&["FAULT"])?;
    report_latency(
        "new group without its interface enters FAULT",
        reloaded.elapsed(),
    );

    add_uplink(bed.host(LB1))?;
    bed.host(LB1).add_address(UPLINK, [10, 99, 0, 11], PREFIX)?;
    let created = Instant::now();
    wait_states(&["BACKUP", "MASTER"])?;
    report_latency(
        "FAULT ends after the interface of a new group appears",
        created.elapsed(),
    );
    wait_states(&["MASTER"])?;
    wait_address(bed.host(LB1), UPLINK, "10.99.0.100")?;
    bed.ensure_never_two_owners()
}

fn unusable_tunnel_stops_only_its_own_groups(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let host = &topology.directors[LB1].host;
    // A link with this MTU has no IPv6.
    host.bash(
        "ip tuntap add tun0 mode tun; ip link set tun0 mtu 1000; ip tuntap add tun1 mode tun",
    )?;

    let config = base_config(VrrpVariant::V3)
        + "[vip.six]\ninterface = 'tun0'\nvrid = 60\naddresses = ['fd09::100/64']\n\
           [vip.mac]\ninterface = 'tun1'\nvrid = 61\naddresses = ['10.9.0.100/24']\nvirtual_mac = true\n";
    let bed = Testbed::form(topology, &config)?;
    let wait_reasons = |reasons: &[&str]| {
        wait_for("the reasons", || {
            ensure_contains(&bed.cluster.status_text(LB1, &["--verbose"])?, reasons)
        })
    };
    wait_reasons(&[
        "lb1: vip.six: FAULT, interface tun0 cannot be used: cannot open a VRRP socket on tun0",
        "lb1: vip.mac: FAULT, interface tun1 cannot be used: create the virtual MAC interface",
    ])?;

    ip(bed.host(LB1), "link set tun0 mtu 1400")?;
    wait_reasons(&["lb1: vip.six: FAULT, interface tun0 is down"])?;
    bed.ensure_never_two_owners()
}

/// Gives lb1 a new LAN interface with its original MAC and address.
fn create_interface(bed: &Testbed) -> Result<()> {
    let addresses = router_addresses(false).directors;
    bed.topology
        .lan
        .attach(bed.host(LB1), LAN_NIC, [2, 0, 10, 77, 0, 11])?;
    bed.host(LB1).add_address(LAN_NIC, addresses[LB1], PREFIX)
}

/// Waits until lb1 leaves FAULT and takes the VIP back.
fn wait_recovery(bed: &Testbed, cause: &str) -> Result<()> {
    let start = Instant::now();
    bed.cluster.wait(LB1, "the end of FAULT", |status| {
        status.vip().is_some_and(|vip| vip.state != "FAULT")
    })?;
    report_latency(&format!("FAULT ends after {cause}"), start.elapsed());
    bed.topology.wait_owner("lb1")
}

fn wait_vmac_device(bed: &Testbed) -> Result<()> {
    let device = format!("vrrp.{VRID}@{LAN_NIC}:");
    wait_for("the virtual MAC device", || {
        ensure_contains(&ip(bed.host(LB1), "link show")?, &[&device])
    })
}
