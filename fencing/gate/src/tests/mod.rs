//! The gate in the kernel. Each test creates its own network namespaces.

mod accept_mode;
mod expiry;
mod firewall;
mod frames;
mod host_firewall;
mod ipv4;
mod ipv6;
mod lab;
mod layout;
mod lifecycle;
mod localnode;
mod owner;
mod resets;
mod tagging;
mod virtual_mac;
mod xdp;

use super::devices::Devices;
use super::handle::{Adopted, fallback_features, for_all_tables};
use super::lock::Lock;
use super::netlink::{CommitError, Rejection, Request};
use super::sets::Set;
use super::table::{KernelFeatures, Table};
use super::usage::Usage;
use super::wall_clock::{WallClock, read_clocks};
use super::*;
use hamesh_fencing::arming::{Arming, Plan, Readings, Step};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_kernel::clock::lease_now;
use hamesh_state::address::Family;
use hamesh_state::command::{GateId, GroupDefinition};
use lab::*;
use std::io::{self, BufRead};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

const ID: GateId = GateId(0x1234_5678_9abc_def0);
const WEB: u8 = 51;
const API: u8 = 52;
const SECOND: Duration = Duration::from_secs(1);
/// Outlasts every test. Arming may take 1 % of the lease, so a slow machine cannot make it late
/// either.
const LONG_LEASE: Duration = Duration::from_hours(1);

/// The VRID and priority of each advertisement.
type Adverts = Vec<(u8, u8)>;

fn group(vrid: u8, address: Ipv4Addr) -> GroupDefinition {
    GroupDefinition {
        family: Family::V4,
        vrid,
        addresses: vec![address.into()],
        zones: Vec::new(),
    }
}

fn groups() -> Vec<GroupDefinition> {
    vec![group(WEB, VIP), group(API, OTHER_VIP)]
}

fn config() -> GateConfig {
    GateConfig {
        vrrp_interfaces: vec!["eth0".into()],
        ..GateConfig::default()
    }
}

/// Makes the director a real server for all UDP ports of `vips`.
fn set_localnode(gate: &mut Gate, vips: &[IpAddr], director_macs: &[[u8; 6]]) {
    let config = GateConfig {
        local_services: vips.iter().map(|vip| udp_service(*vip, 0)).collect(),
        ..config()
    };
    gate.reconfigure(&groups(), &config).unwrap();
    gate.set_director_macs(director_macs).unwrap();
}

fn udp_service(vip: IpAddr, port: u16) -> ServiceEndpoint {
    ServiceEndpoint {
        protocol: 17,
        address: (vip, port).into(),
    }
}

/// Retries transient errors. A child that another test has forked shares the sockets of a dropped
/// gate until it calls `exec`, and so keeps the lock and the tables.
fn acquire_retrying(is_transient: fn(&GateError) -> bool) -> Result<LockedRuleset, GateError> {
    retry(Gate::acquire, is_transient)
}

fn retry(
    acquire: impl Fn() -> Result<LockedRuleset, GateError>,
    is_transient: fn(&GateError) -> bool,
) -> Result<LockedRuleset, GateError> {
    let start = Instant::now();
    while start.elapsed() < TIMEOUT {
        match acquire() {
            Err(error) if is_transient(&error) => thread::sleep(SECOND / 100),
            result => return result,
        }
    }
    acquire()
}

fn acquire() -> LockedRuleset {
    acquire_retrying(|error| matches!(error, GateError::Locked | GateError::Owned(_))).unwrap()
}

fn install() -> Gate {
    acquire().install(ID, &groups(), &config()).unwrap()
}

/// Installs a gate that other processes can change, as before Linux 6.9.
fn install_unprotected() -> Gate {
    let build = |features, devices: &Devices, usage: &Usage| {
        requests::create_gate(ID, features, devices, usage)
    };
    acquire()
        .into_gate(
            ID,
            KernelFeatures::all(false),
            &groups(),
            &config(),
            Adopted::default(),
            build,
        )
        .unwrap()
}

/// Installs a gate on the director.
fn installed(lan: &Lan) -> Gate {
    lan.director.run(install)
}

fn web() -> Vec<GroupDefinition> {
    vec![group(WEB, VIP)]
}

/// Returns false if arming took too long. The gate then closes itself, which is correct on a slow
/// machine.
fn try_arm(gate: &mut Gate, deadline: LeaseInstant) -> bool {
    match gate.arm(deadline) {
        Ok(()) => true,
        Err(GateError::Late) => false,
        Err(error) => panic!("{error}"),
    }
}

/// Arms the gate for one second and returns the deadline. `is_open` must hold if it finishes early
/// in the lease.
fn arm_briefly(gate: &mut Gate, is_open: impl FnOnce() -> bool) -> LeaseInstant {
    let start = lease_now();
    if try_arm(gate, start + SECOND) {
        assert!(
            is_open() || lease_now().reached(start + SECOND * 3 / 4),
            "the gate is closed during its lease"
        );
    }
    start + SECOND
}

/// The slots for a `lease` that starts at the time `wall`.
fn plan(wall: Duration, lease: Duration) -> Plan {
    let now = Readings {
        wall,
        lease: lease_now(),
    };
    match Arming::new(0).start(now, now.lease + lease) {
        Some(Step::Replace(plan)) => plan,
        step => panic!("unexpected first step {step:?}"),
    }
}

/// Gives the gate the slots of `plan` with another `timeout`, and the rules for frames.
fn write_slots(gate: &mut Gate, plan: &Plan, timeout: Duration) {
    gate.commit(&for_all_tables(requests::disarm)).unwrap();
    gate.commit(&for_all_tables(|table| {
        let mut requests = requests::accept_frames(table, plan.layout, 1, 0);
        requests.push(requests::add_slots(table, plan.slots(), timeout));
        requests
    }))
    .unwrap();
}

fn sleep_until(deadline: LeaseInstant) {
    thread::sleep(lease_now().until(deadline));
}

/// The main function of a [`GateProcess`]. It does nothing when run as a test.
#[test]
fn child_process() {
    if std::env::var_os(CHILD_ENV).is_none() {
        return;
    }
    let mut gate = None;
    println!();
    for command in io::stdin().lock().lines() {
        let command = command.unwrap();
        let words: Vec<_> = command.split(' ').collect();
        match (&words[..], &mut gate) {
            (["install"], gate) => *gate = Some(install()),
            (["hold"], Some(gate)) => gate.hold(&web()).unwrap(),
            (["arm", with_suspend, raw], Some(gate)) => {
                let nanos = |text: &str| Duration::from_nanos(text.parse().unwrap());
                if !try_arm(
                    gate,
                    LeaseInstant::from_parts(nanos(with_suspend), nanos(raw)),
                ) {
                    println!("> late");
                    continue;
                }
            }
            _ => panic!("unknown command: {command}"),
        }
        println!("> done");
    }
}
