//! Members connect even when their handshakes saturate the links.

use super::link::{EmulatedLink, start_proxy};
use super::*;

/// 1 Mbit/s.
const BYTES_PER_SECOND: u32 = 125_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn four_members_connect_over_slow_links() {
    let cluster = TestCluster::new(43, 4);
    // All traffic from a node, on both ports, shares one link.
    let link = |node: &NodeId| {
        (
            *node,
            EmulatedLink::new(Duration::ZERO, 0, BYTES_PER_SECOND),
        )
    };
    let links: BTreeMap<NodeId, Arc<EmulatedLink>> = cluster.members.keys().map(link).collect();
    let mut nodes = Vec::new();
    for (node, identity) in &cluster.identities {
        let mut members = cluster.members.clone();
        for (other, peer) in members.iter_mut().filter(|(other, _)| *other != node) {
            peer.address = start_proxy(peer.address.first().listen, &links[node], &links[other])
                .await
                .into();
        }
        let listen = cluster.members[node].address.first().listen;
        let mesh = Mesh::bind(
            &listen.into(),
            identity.clone(),
            1,
            ConnectionTiming::MESH,
            Arc::new(Echo::default()),
        )
        .unwrap();
        let (leases, datagrams) = LeaseEndpoint::bind(
            &listen.into(),
            identity.clone(),
            1,
            ConnectionTiming::for_lease(Duration::from_secs(1)),
        )
        .unwrap();
        mesh.set_members(members.clone());
        leases.set_peers(members);
        nodes.push((mesh, leases, datagrams));
    }
    for (mesh, leases, _) in &nodes {
        wait_for_peers(mesh.connectivity(), "mesh connected", all_connected).await;
        wait_for_peers(
            leases.connectivity(),
            "lease endpoints connected",
            all_connected,
        )
        .await;
    }
}
