//! The gate in the kernel. Each test creates its own network namespaces.

mod between;
mod deaf;
mod device;
mod firewall;
mod ipv6;
mod lab;
mod said;
mod time;
mod traffic;

use super::*;
use hamesh_raft::command::Family;
use lab::*;
use std::io::BufRead;
use std::net::{Ipv4Addr, UdpSocket};
use std::thread;
use std::time::Instant;

const ID: GateId = GateId(0x1234_5678_9abc_def0);
const WEB: u8 = 51;
const API: u8 = 52;
const S: Duration = Duration::from_secs(1);
/// Outlasts every test. Arming may take 1 % of the lease, so a slow machine cannot make it late either.
const LONG_LEASE: Duration = Duration::from_secs(3600);

/// (VRID, priority) of adverts.
type Adverts = Vec<(u8, u8)>;

fn group(vrid: u8, address: Ipv4Addr) -> GroupDefinition {
    GroupDefinition { family: Family::V4, vrid, addresses: vec![address.into()] }
}

fn groups() -> Vec<GroupDefinition> {
    vec![group(WEB, VIP), group(API, OTHER_VIP)]
}

fn devices() -> GateConfig {
    GateConfig { vrrp_interfaces: vec!["eth0".into()], ..GateConfig::default() }
}

/// Acquires, and asks again while it is refused so: other tests start programs, and until such a child runs its
/// program it has this process's sockets too, with the lock and the tables of a gate that was just dropped.
fn acquire_unless(refused: fn(&GateError) -> bool) -> Result<LockedRuleset, GateError> {
    let start = Instant::now();
    while start.elapsed() < TIMEOUT {
        match Gate::acquire() {
            Err(error) if refused(&error) => thread::sleep(S / 100),
            result => return result,
        }
    }
    Gate::acquire()
}

fn acquire() -> LockedRuleset {
    acquire_unless(|error| matches!(error, GateError::Locked | GateError::Owned(_))).unwrap()
}

fn install() -> Gate {
    acquire().install(ID, &groups(), &devices()).unwrap()
}

/// A gate on the director that is used from the test's thread.
fn installed(lan: &Lan) -> Gate {
    lan.director.run(install)
}

fn web() -> Vec<GroupDefinition> {
    vec![group(WEB, VIP)]
}

/// Returns false if arming took too long. The gate then closes itself, which is correct on a slow machine.
fn try_arm(gate: &mut Gate, deadline: LeaseInstant) -> bool {
    match gate.arm(deadline) {
        Ok(()) => true,
        Err(GateError::Late) => false,
        Err(error) => panic!("{error}"),
    }
}

/// Arms the gate for one second and returns the deadline. `is_open` must hold if it finishes early in the lease.
fn arm_briefly(gate: &mut Gate, is_open: impl FnOnce() -> bool) -> LeaseInstant {
    let start = LeaseInstant::now();
    if try_arm(gate, start + S) {
        assert!(is_open() || LeaseInstant::now().reached(start + S * 3 / 4), "the gate is closed during its lease");
    }
    start + S
}

fn sleep_until(deadline: LeaseInstant) {
    thread::sleep(LeaseInstant::now().until(deadline));
}

/// Not a test of its own: what [`Process`] runs.
#[test]
fn obedient() {
    if std::env::var_os(OBEDIENT).is_none() {
        return;
    }
    let mut gate = None;
    println!();
    for order in io::stdin().lock().lines() {
        let order = order.unwrap();
        let words: Vec<_> = order.split(' ').collect();
        match (&words[..], &mut gate) {
            (["install"], gate) => *gate = Some(install()),
            (["hold"], Some(gate)) => gate.hold(&web()).unwrap(),
            (["arm", boot, raw], Some(gate)) => {
                let nanos = |text: &str| Duration::from_nanos(text.parse().unwrap());
                if !try_arm(gate, LeaseInstant::from_parts(nanos(boot), nanos(raw))) {
                    println!("> late");
                    continue;
                }
            }
            _ => panic!("not understood: {order}"),
        }
        println!("> done");
    }
}
