//! A holder that renews its lease but cannot follow the Raft log must still give up its VIP when a
//! handover is due.

use super::fixture::{Fixture, LB1, LB2, LB3, LEASE, heal, scenario};
use crate::harness::{TestCase, report_latency};
use anyhow::Result;
use hamesh_lab::GROUP;
use hamesh_lab::LAN_NIC;
use hamesh_lab::cluster::{MESH_PORT, WITNESS};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::switch::Fault;
use hamesh_lab::wait::{holds_for, wait_until};
use std::time::Instant;

/// A reason for the VIP to move from [`LB1`] to [`LB2`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    LinkDown,
    LanFailure,
    LowerPriority,
    BetterCandidate,
    Move,
    Drain,
    Stop,
}

/// The tests with stalled and failed disks use the other triggers.
const TRIGGERS: [(&str, Trigger); 4] = [
    ("link_down", Trigger::LinkDown),
    ("better_candidate", Trigger::BetterCandidate),
    ("drain", Trigger::Drain),
    ("stop", Trigger::Stop),
];

pub fn cases() -> Vec<TestCase> {
    let mut cases = Vec::new();
    for (name, trigger) in TRIGGERS {
        let case = scenario(
            &format!("holder_without_raft_port_is_replaced_on_{name}"),
            move |fixture| {
                fixture.add_trackers()?;
                let blocked = fixture.block_port(LB1, MESH_PORT);
                expect_handover(fixture, trigger)?;
                heal(blocked)
            },
        );
        cases.push(if trigger == Trigger::LinkDown {
            case
        } else {
            case.full()
        });
    }
    for (name, inbound) in [("receive", true), ("send", false)] {
        let name = format!("leading_holder_that_cannot_{name}_on_raft_port_is_replaced");
        cases.push(scenario(&name, move |fixture| block_leading_holder(fixture, inbound)).full());
    }
    cases
}

/// Checks that [`LB1`] keeps the VIP until `trigger`, and that [`LB2`] then takes over. Undoes the
/// trigger.
pub fn expect_handover(fixture: &mut Fixture, trigger: Trigger) -> Result<()> {
    let start = Instant::now();
    holds_for(LEASE * 3, || fixture.check_owned_since(LB1, start))?;
    let start = Instant::now();
    let _lan_fault = apply(fixture, trigger)?;
    fixture.wait_owner(LB2)?;
    if let Some(answer) = fixture
        .topology
        .observer
        .first_reply(start, |host| host == "lb2")
    {
        report_latency("handover", answer - start);
    }
    match trigger {
        Trigger::LinkDown => fixture.host(LB1).set_link_up(LAN_NIC, true),
        Trigger::LowerPriority => fixture.set_tracker(LB1, 0),
        Trigger::BetterCandidate => fixture.set_tracker(LB2, 0),
        Trigger::Move => fixture
            .cluster
            .command(LB2, &["vip", "unpin", GROUP])
            .map(drop),
        Trigger::Drain => fixture
            .cluster
            .command(LB2, &["node", "undrain", "lb1"])
            .map(drop),
        Trigger::LanFailure | Trigger::Stop => Ok(()),
    }
}

fn apply(fixture: &mut Fixture, trigger: Trigger) -> Result<Option<Fault>> {
    match trigger {
        Trigger::LinkDown => fixture.host(LB1).set_link_up(LAN_NIC, false)?,
        Trigger::LanFailure => return Ok(Some(fixture.cut_lan(LB1))),
        Trigger::LowerPriority => fixture.set_tracker(LB1, -150)?,
        Trigger::BetterCandidate => fixture.set_tracker(LB2, 100)?,
        Trigger::Move => drop(
            fixture
                .cluster
                .command(LB2, &["vip", "move", GROUP, "--to", "lb2"])?,
        ),
        Trigger::Drain => drop(fixture.cluster.command(LB2, &["node", "drain", "lb1"])?),
        Trigger::Stop => fixture.cluster.stop(LB1)?,
    }
    Ok(None)
}

/// Makes [`LB1`] the Raft leader. It returns leadership to the witness a few seconds later.
pub fn make_holder_lead(fixture: &Fixture) -> Result<()> {
    let command_others = |verb: &[&str]| {
        let command = |node| {
            fixture.cluster.command(
                LB1,
                &[&["node"], verb, &[fixture.cluster.name(node)]].concat(),
            )
        };
        [LB2, LB3, WITNESS]
            .into_iter()
            .try_for_each(|node| command(node).map(drop))
    };
    command_others(&["drain", "--force"])?;
    wait_until("lb1 to lead", || fixture.cluster.leader() == Some(LB1))?;
    command_others(&["undrain"])
}

fn block_leading_holder(fixture: &mut Fixture, inbound: bool) -> Result<()> {
    make_holder_lead(fixture)?;
    let (holder, peers) = (
        vec![fixture.topology.mesh_port(LB1)],
        fixture.topology.mesh_ports_except(LB1),
    );
    let (from, to) = if inbound {
        (peers, holder)
    } else {
        (holder, peers)
    };
    let blocked = fixture
        .topology
        .mesh
        .cut_one_way(&from, &to, FrameFilter::Udp(MESH_PORT));
    expect_handover(fixture, Trigger::LinkDown)?;
    heal(blocked)
}
