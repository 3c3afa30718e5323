//! A gate whose socket outlives the process that has installed it.

use super::*;
use crate::netlink::encode;
use netlink_packet_core::NLM_F_DUMP;
use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::{GenMessage, NfTablesMessage, RuleMessage};
use rustix::net::{SendFlags, send, sockopt};
use std::assert_matches;

fn acquire_with(owner: &OwnerSocket) -> LockedRuleset {
    retry(
        || Gate::acquire_with(owner),
        |error| matches!(error, GateError::Locked),
    )
    .unwrap()
}

/// Installs a gate on the director, and returns it with its socket.
fn install_with_owner(lan: &Lan) -> (Gate, OwnerSocket) {
    lan.director.run(|| {
        let owner = OwnerSocket::open().unwrap();
        let gate = acquire_with(&owner).install(ID, &groups(), &config());
        (gate.unwrap(), owner)
    })
}

fn adopt(lan: &Lan, owner: OwnerSocket) -> Gate {
    lan.director
        .run(move || acquire_with(&owner).adopt(&groups(), &config()).unwrap())
}

/// Sends a request, and leaves its replies unread.
fn abandon(owner: &OwnerSocket, request: NfTablesMessage, flags: u16) {
    let bytes = encode(NetfilterProtoFamily::Unspec, 0, request, flags);
    send(owner, &bytes, SendFlags::empty()).unwrap();
}

fn generation_request() -> NfTablesMessage {
    NfTablesMessage::GetGen(GenMessage {
        attributes: Vec::new(),
    })
}

#[test]
#[ignore = "needs network namespaces"]
fn kept_socket_protects_the_gate_until_it_is_adopted() {
    let lan = Lan::new();
    let (mut gate, owner) = install_with_owner(&lan);
    if !gate.is_persistent() {
        return;
    }
    gate.hold(&web()).unwrap();
    drop(gate);

    let flush = lan.director.command("nft", "flush ruleset");
    assert!(flush.status.success());
    assert_eq!(lan.arp_replies(VIP), 0);
    let stranger = || acquire_retrying(|error| matches!(error, GateError::Locked)).err();
    assert_matches!(lan.director.run(stranger), Some(GateError::Owned(_)));

    let mut gate = adopt(&lan, owner);
    assert_eq!((gate.id(), gate.held()), (ID, &web()[..]));
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_ne!(lan.arp_replies(VIP), 0);

    drop(gate);
    lan.director.run(|| acquire().remove().unwrap());
}

#[test]
#[ignore = "needs network namespaces"]
fn unread_replies_and_unfinished_dump_do_not_reach_the_next_process() {
    let lan = Lan::new();
    let (gate, owner) = install_with_owner(&lan);
    drop(gate);

    // The kernel pauses the dump after its first datagram. The other replies overflow the queue.
    sockopt::set_socket_recv_buffer_size(&owner, 64 << 10).unwrap();
    let rules = NfTablesMessage::GetRule(RuleMessage {
        attributes: Vec::new(),
    });
    abandon(&owner, rules, NLM_F_DUMP);
    for _ in 0..1000 {
        abandon(&owner, generation_request(), 0);
    }

    let mut gate = adopt(&lan, owner);
    assert_eq!(gate.id(), ID);
    gate.hold(&web()).unwrap();
}

#[test]
#[ignore = "needs network namespaces"]
fn process_without_the_lock_leaves_the_replies_of_its_holder() {
    let lan = Lan::new();
    let (_gate, owner) = install_with_owner(&lan);
    abandon(&owner, generation_request(), 0);

    lan.director.run(move || {
        assert!(matches!(Gate::acquire_with(&owner), Err(GateError::Locked)));
        assert!(rustix::io::read(&owner, &mut [0; 256]).is_ok());
    });
}

#[test]
fn other_descriptors_are_not_taken_for_the_socket() {
    let route = netlink_sys::Socket::new(libc::NETLINK_ROUTE).unwrap();
    let route = std::os::fd::AsFd::as_fd(&route).try_clone_to_owned();
    assert!(OwnerSocket::from_descriptor(route.unwrap()).is_err());
    assert!(OwnerSocket::from_descriptor(tempfile::tempfile().unwrap().into()).is_err());
}
