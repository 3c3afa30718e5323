//! Frames on `lo` renew the gate, and no other frame opens it.

use super::firewall::nft;
use super::xdp::XdpSocket;
use super::*;
use crate::frame::{FrameSocket, NEW_SLOT_OFFSET, encode};
use hamesh_fencing::arming::{Frame, Next, Slot};
use nix::unistd::{Uid, setfsuid};
use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};

/// Empties the gate's set, and returns the step whose frames would arm it for `lease`.
fn prepare_frames(gate: &mut Gate, lease: Duration) -> (Plan, Vec<Frame>) {
    let now = read_clocks();
    let deadline = now.lease + lease;
    let disarm = Step::Disarm(plan(now.wall, lease).layout);
    gate.perform(&disarm).unwrap();
    gate.arming.complete(&disarm, true, now);

    let accept = gate.arming.start(now, deadline).unwrap();
    gate.perform(&accept).unwrap();
    let Next::Step(Step::Extend(plan, frames)) = gate.arming.complete(&accept, true, now) else {
        panic!("no frames follow their rules");
    };
    (plan, frames)
}

fn frame_socket(lan: &Lan) -> FrameSocket {
    lan.director.run(|| FrameSocket::open().unwrap())
}

fn send_all(socket: &FrameSocket, frames: &[Frame]) {
    socket.send(frames).unwrap();
}

fn count_slots(gate: &mut Gate) -> usize {
    Table::ALL
        .map(|table| {
            dump::members(&mut gate.socket, table, Set::Slots)
                .unwrap()
                .len()
        })
        .iter()
        .sum()
}

fn holding_gate(lan: &Lan) -> Gate {
    let mut gate = installed(lan);
    gate.hold(&web()).unwrap();
    gate
}

#[test]
#[ignore = "needs network namespaces"]
fn frames_open_all_tables_without_a_transaction() {
    let lan = Lan::new();
    let mut gate = holding_gate(&lan);
    let (plan, frames) = prepare_frames(&mut gate, LONG_LEASE);
    let raw = lan.director.packet_socket("eth0", ARP);
    let capture = lan.client.packet_socket("br0", ARP);
    let passes = || {
        raw.send(&arp(1, raw.mac, VIP, VIP));
        let frames = capture.frames_within(DROP_WINDOW);
        let is_announced = frames.iter().any(|frame| is_arp_from(frame, VIP));
        [is_announced, lan.arp_replies(VIP) > 0, lan.echoes(VIP)]
    };
    assert_eq!(passes(), [!gate.fences_packet_sockets(), false, false]);

    let generation = gate.socket.generation().unwrap();
    gate.finish_arming(Step::Extend(plan, frames), plan.deadline)
        .unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_eq!(passes(), [true; 3]);
    assert_eq!(gate.socket.generation().unwrap(), generation);
}

#[test]
#[ignore = "needs network namespaces"]
fn slots_of_frames_time_out_by_the_deadline() {
    let lan = Lan::new();
    let mut gate = holding_gate(&lan);
    let (plan, frames) = prepare_frames(&mut gate, 3 * SECOND);
    send_all(&frame_socket(&lan), &frames);
    let is_in_time = !lease_now().reached(plan.write_limit);
    assert!(count_slots(&mut gate) > 0 || !is_in_time);

    sleep_until(plan.deadline);
    assert!(count_slots(&mut gate) == 0 || !is_in_time);
}

#[test]
#[ignore = "needs network namespaces"]
fn frames_after_a_freeze_open_nothing_beyond_the_deadline() {
    let lan = Lan::new();
    let mut gate = holding_gate(&lan);
    let (plan, frames) = prepare_frames(&mut gate, SECOND);
    sleep_until(plan.deadline);

    send_all(&frame_socket(&lan), &frames);
    assert_eq!(lan.arp_replies(VIP), 0);

    let result = gate.finish_arming(Step::Extend(plan, frames), plan.deadline);
    assert_matches!(result, Err(GateError::Late));
    assert_eq!(count_slots(&mut gate), 0);
}

#[test]
#[ignore = "needs network namespaces"]
fn frames_replayed_after_a_close_open_nothing() {
    let lan = Lan::new();
    let mut gate = holding_gate(&lan);
    let socket = frame_socket(&lan);
    let (_, old_frames) = prepare_frames(&mut gate, LONG_LEASE);

    gate.close().unwrap();
    gate.hold(&web()).unwrap();
    send_all(&socket, &old_frames);
    assert_eq!(lan.arp_replies(VIP), 0);
    assert_eq!(count_slots(&mut gate), 0);

    let (_, new_frames) = prepare_frames(&mut gate, LONG_LEASE);
    send_all(&socket, &old_frames);
    assert_eq!(lan.arp_replies(VIP), 0);

    send_all(&socket, &new_frames);
    assert_eq!(lan.arp_replies(VIP), 3);
}

#[test]
#[ignore = "needs network namespaces"]
fn frames_replayed_after_a_restart_open_nothing() {
    let lan = Lan::new();
    let mut gate = holding_gate(&lan);
    let (_, frames) = prepare_frames(&mut gate, LONG_LEASE);
    drop(gate);

    let mut gate = lan
        .director
        .run(|| acquire().adopt(&groups(), &config()).unwrap());
    assert_eq!(gate.held(), web());
    send_all(&frame_socket(&lan), &frames);
    assert_eq!(lan.arp_replies(VIP), 0);

    prepare_frames(&mut gate, LONG_LEASE);
    send_all(&frame_socket(&lan), &frames);
    assert_eq!(lan.arp_replies(VIP), 0);
}

#[test]
#[ignore = "needs network namespaces"]
fn frames_that_stream_during_a_close_leave_no_slot() {
    const ROUNDS: usize = 50;
    const MAX_FRAMES: u64 = 10_000;

    let lan = Lan::new();
    let mut gate = holding_gate(&lan);
    let socket = frame_socket(&lan);
    for _ in 0..ROUNDS {
        let (_, frames) = prepare_frames(&mut gate, LONG_LEASE);
        send_all(&socket, &frames);

        let is_closed = AtomicBool::new(false);
        let stream = || {
            let slots = (0..MAX_FRAMES).take_while(|_| !is_closed.load(Ordering::Relaxed));
            for new_slot in slots {
                send_all(
                    &socket,
                    &[Frame {
                        new_slot,
                        ..frames[0]
                    }],
                );
            }
        };
        thread::scope(|scope| {
            scope.spawn(stream);
            thread::sleep(SECOND / 1000);
            gate.close().unwrap();
            is_closed.store(true, Ordering::Relaxed);
        });
        assert_eq!(count_slots(&mut gate), 0);
    }
}

#[test]
#[ignore = "needs root"]
fn frames_of_another_user_open_nothing_as_root() {
    const NOBODY: Uid = Uid::from_raw(65_534);

    let lan = Lan::new();
    let mut gate = holding_gate(&lan);
    let (_, frames) = prepare_frames(&mut gate, LONG_LEASE);
    // A socket belongs to the filesystem user of its thread, which keeps its network capabilities.
    let forger = lan.director.run(|| {
        let own_user = setfsuid(NOBODY);
        let socket = FrameSocket::open();
        setfsuid(own_user);
        socket.unwrap()
    });

    let rejected = frames
        .iter()
        .filter(|frame| forger.send(&[**frame]).is_err());
    if gate.fences_packet_sockets() {
        assert_eq!(rejected.count(), frames.len());
        assert_eq!(lan.arp_replies(VIP), 0);
        assert_eq!(count_slots(&mut gate), 0);
    }

    send_all(&frame_socket(&lan), &frames);
    assert_eq!(lan.arp_replies(VIP), 3);
}

/// Without its chain, the egress hook is bypassed as AF_XDP does it.
#[test]
#[ignore = "needs network namespaces"]
fn frames_that_bypass_the_egress_hook_add_no_slot() {
    let lan = Lan::new();
    let mut gate = holding_gate(&lan);
    if !gate.fences_packet_sockets() {
        return;
    }

    let socket = frame_socket(&lan);
    let (_, frames) = prepare_frames(&mut gate, LONG_LEASE);
    let genuine = frames[0];
    send_all(&socket, &[genuine]);
    let slots = count_slots(&mut gate);

    let bypass = requests::flush_chain(Table::Netdev, chains::LOOPBACK_EGRESS);
    gate.commit(&[bypass]).unwrap();
    send_all(&socket, &frames[1..]);
    for position in 0..genuine.refreshed_slots.len() {
        let mut forged = genuine;
        forged.refreshed_slots[position] = frames[1].new_slot;
        send_all(&socket, &[forged]);
    }
    assert_eq!(count_slots(&mut gate), slots);
}

/// Inserts `count` VLAN tags with ID 0 into the Ethernet frame `bytes`, and replaces its slots.
///
/// The ingress hook reads its four slots before the inner tags are removed, and finds `known` in
/// each. `forged` follows them.
fn with_vlan_tags(bytes: &[u8], count: usize, known: Slot, forged: Slot) -> Vec<u8> {
    const MAC_ADDRESSES_LENGTH: usize = 12;
    const ETHERNET_HEADER_LENGTH: usize = 14;
    const TAG: [u8; 4] = [0x81, 0, 0, 0];

    let (mac_addresses, rest) = bytes.split_at(MAC_ADDRESSES_LENGTH);
    let mut tagged = [mac_addresses, &TAG.repeat(count), rest].concat();
    tagged.truncate(ETHERNET_HEADER_LENGTH + TAG.len() + NEW_SLOT_OFFSET as usize);
    for slot in [known, known, known, known, forged] {
        tagged.extend(slot.to_ne_bytes());
    }
    tagged
}

#[test]
#[ignore = "needs network namespaces"]
fn tagged_frames_from_af_xdp_add_no_slot() {
    let lan = Lan::new();
    let mut gate = lan.director.run(install_unprotected);
    if !gate.fences_packet_sockets() {
        return;
    }

    let (_, frames) = prepare_frames(&mut gate, LONG_LEASE);
    let genuine = frames[0];
    send_all(&frame_socket(&lan), &[genuine]);
    let all_slots = count_slots(&mut gate);

    // Any frame that now reaches the other two tables adds a slot.
    let flush = "flush set inet hamesh slots; flush set arp hamesh slots";
    nft(&lan.director, flush);
    let netdev_slots = count_slots(&mut gate);

    let mut forger = lan.director.run(move || XdpSocket::open(genuine.mark));
    for count in [3, 2, 1, 4] {
        for bytes in encode(&genuine) {
            let tagged = with_vlan_tags(&bytes, count, genuine.new_slot, frames[1].new_slot);
            forger.send(&tagged);
        }
        assert_eq!(count_slots(&mut gate), netdev_slots, "{count} tags");
    }

    // Without a tag, the same socket can repeat the daemon's frame.
    for bytes in encode(&genuine) {
        forger.send(&bytes);
    }
    assert!(eventually(|| count_slots(&mut gate) == all_slots));
}

#[test]
#[ignore = "needs network namespaces"]
fn transactions_renew_the_gate_while_frames_have_no_effect() {
    let filter = "table arp own { chain input { type filter hook input priority -2147483648; \
                  iif lo drop; }; }";
    let faults = [
        ("ip", "link set lo down", "link set lo up"),
        ("nft", filter, "delete table arp own"),
    ];

    for (program, fault, repair) in faults {
        let lan = Lan::new();
        let mut gate = holding_gate(&lan);
        let run = |arguments| match program {
            "ip" => lan.director.ip(arguments),
            _ => drop(nft(&lan.director, arguments)),
        };
        let falls_back = |gate: &mut Gate| {
            try_arm(gate, lease_now() + SECOND);
            gate.arming.has_fallen_back()
        };

        run(fault);
        assert!(eventually(|| falls_back(&mut gate)), "{fault}");
        arm_briefly(&mut gate, || lan.arp_replies(VIP) == 3);

        run(repair);
        assert!(eventually(|| !falls_back(&mut gate)), "{repair}");
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn damage_to_the_slots_or_their_rules_ends_at_the_next_renewal() {
    const LEASE: Duration = Duration::from_mins(1);

    let lan = Lan::new();
    let mut gate = lan.director.run(install_unprotected);
    gate.hold(&web()).unwrap();
    for damage in [
        "flush set arp hamesh slots",
        "flush chain arp hamesh renew; flush set arp hamesh slots",
        "flush chain arp hamesh lease; add rule arp hamesh lease drop",
    ] {
        let (plan, frames) = prepare_frames(&mut gate, LEASE);
        gate.finish_arming(Step::Extend(plan, frames), plan.deadline)
            .unwrap();
        nft(&lan.director, damage);
        assert_eq!(lan.arp_replies(VIP), 0, "{damage}");

        gate.arm(lease_now() + LEASE).unwrap();
        assert_eq!(lan.arp_replies(VIP), 3, "{damage}");
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn changes_of_other_tables_cause_no_transaction() {
    let lan = Lan::new();
    let mut gate = lan.director.run(install_unprotected);
    let (plan, frames) = prepare_frames(&mut gate, LONG_LEASE);
    nft(&lan.director, "add table inet own");

    let generation = gate.socket.generation().unwrap();
    gate.finish_arming(Step::Extend(plan, frames), plan.deadline)
        .unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    gate.adapt().unwrap();
    assert_eq!(gate.socket.generation().unwrap(), generation);
}
