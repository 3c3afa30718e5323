//! Members with several links, and members that advertise another address than they bind.

use super::link::{EmulatedLink, start_proxy};
use super::*;
use crate::transport::{BindError, bind_links};
use bytes::Bytes;
use hamesh_state::address::{DialAddress, LinkAddress, MeshAddress};
use std::assert_matches;

/// An address that no host has (RFC 5737).
const MISSING: ([u8; 4], u16) = ([203, 0, 113, 201], 7112);

/// Like [`address`], on another IP address.
fn second_address() -> SocketAddr {
    let SocketAddr::V4(first) = address() else {
        unreachable!()
    };
    (
        Ipv4Addr::from_bits(first.ip().to_bits() | 0x80_0000),
        first.port(),
    )
        .into()
}

fn links(addresses: [SocketAddr; 2]) -> MeshAddress {
    Vec::from(addresses.map(LinkAddress::direct))
        .try_into()
        .unwrap()
}

fn set_address(cluster: &mut TestCluster, node: u64, address: MeshAddress) {
    cluster.members.get_mut(&NodeId(node)).unwrap().address = address;
}

fn start_at(
    cluster: &TestCluster,
    node: u64,
    address: &MeshAddress,
    incarnation: u64,
) -> (Mesh, Arc<Echo>) {
    let (identity, echo) = (
        cluster.identities[&NodeId(node)].clone(),
        Arc::new(Echo::default()),
    );
    let mesh = Mesh::bind(address, identity, incarnation, TEST_TIMING, echo.clone()).unwrap();
    mesh.set_members(cluster.members.clone());
    (mesh, echo)
}

fn start(cluster: &TestCluster, node: u64) -> (Mesh, Arc<Echo>) {
    start_at(cluster, node, &cluster.members[&NodeId(node)].address, 1)
}

async fn wait_for_links(mesh: &Mesh, node: u64, expected: [bool; 2]) {
    let states = || {
        mesh.links()[&NodeId(node)]
            .iter()
            .map(|link| link.up)
            .collect::<Vec<_>>()
    };
    wait_until("the links have the expected states", async || {
        states() == expected
    })
    .await;
}

#[tokio::test]
async fn call_over_two_links_is_delivered_once() {
    let mut cluster = TestCluster::new(50, 2);
    (1..=2).for_each(|node| set_address(&mut cluster, node, links([address(), second_address()])));
    let ((one, _), (two, echo)) = (start(&cluster, 1), start(&cluster, 2));
    wait_for_peers(one.connectivity(), "connected", all_connected).await;
    wait_for_links(&one, 2, [true, true]).await;
    // Long enough for segmentation offload.
    let body = vec![7; 50_000];
    assert_eq!(
        one.call(NodeId(2), MessageKind::Request, body.clone(), TIMEOUT)
            .await
            .unwrap(),
        body
    );
    assert_eq!(echo.calls.lock().unwrap().len(), 1);
    one.close().await;
    two.close().await;
}

#[tokio::test]
async fn both_endpoints_connect_while_either_address_is_missing() {
    for missing in 0..2 {
        let mut cluster = TestCluster::new(51, 2);
        let mut addresses = [address(), second_address()];
        addresses[missing] = (MISSING.0, addresses[missing].port()).into();
        set_address(&mut cluster, 1, links(addresses));
        // Linux sends nothing from a loopback address to another host, so no datagram leaves the
        // machine.
        set_address(&mut cluster, 2, links([address(), second_address()]));
        let [(one, sender, _), (two, _, mut datagrams)] = [1, 2].map(|node| {
            let (mesh, _) = start(&cluster, node);
            let (address, identity) = (
                &cluster.members[&NodeId(node)].address,
                &cluster.identities[&NodeId(node)],
            );
            let (lease, datagrams) =
                LeaseEndpoint::bind(address, identity.clone(), 1, TEST_TIMING).unwrap();
            mesh.attach(&lease);
            lease.set_peers(cluster.members.clone());
            (mesh, lease, datagrams)
        });
        wait_for_peers(one.connectivity(), "mesh connected", all_connected).await;
        wait_for_peers(
            sender.connectivity(),
            "lease endpoints connected",
            all_connected,
        )
        .await;
        sender
            .send(NodeId(2), Bytes::from_static(b"renew"))
            .unwrap();
        assert_eq!(
            timeout(TIMEOUT, datagrams.recv())
                .await
                .unwrap()
                .unwrap()
                .from,
            NodeId(1)
        );
        wait_for_links(&two, 1, [missing != 0, missing != 1]).await;
        one.close().await;
        two.close().await;
    }
}

#[tokio::test]
async fn bind_fails_without_any_local_address_or_with_a_used_port() {
    let (identity, echo) = (
        TestCluster::new(52, 1).identity(NodeId(1)),
        Arc::new(Echo::default()),
    );
    let used = address();
    let _socket = bind_links(&[used]).unwrap();
    for addresses in [
        [MISSING.into(), ([203, 0, 113, 202], 7112).into()],
        [second_address(), used],
    ] {
        let result = Mesh::bind(
            &links(addresses),
            identity.clone(),
            1,
            TEST_TIMING,
            echo.clone(),
        );
        assert!(
            matches!(result, Err(BindError::Socket { address, .. }) if address == addresses[1]
            )
        );
    }
}

#[tokio::test]
async fn member_behind_nat_is_admitted_and_its_clone_is_refused() {
    let mut cluster = TestCluster::new(53, 2);
    let (listen, link) = (
        cluster.address(2),
        EmulatedLink::new(Duration::ZERO, 0, u32::MAX),
    );
    // Node 2 is reached through a proxy, but connects from its own address.
    let advertise = DialAddress::Ip(start_proxy(listen, &link, &link).await);
    let behind_nat = |listen| {
        MeshAddress::try_from(vec![LinkAddress {
            listen,
            advertise: advertise.clone(),
        }])
        .unwrap()
    };
    set_address(&mut cluster, 2, behind_nat(listen));
    let ((one, _), (original, _)) = (start(&cluster, 1), start(&cluster, 2));
    wait_for_peers(one.connectivity(), "connected", all_connected).await;
    let (clone, _) = start_at(&cluster, 2, &behind_nat(address()), 2);
    wait_until("the clone is refused", async || {
        refusal_of(&clone).is_some()
    })
    .await;
    assert_matches!(refusal_of(&clone), Some(HandshakeRefusal::Duplicate { .. }));
    assert_eq!(refusal_of(&original), None);
    for mesh in [one, original, clone] {
        mesh.close().await;
    }
}
