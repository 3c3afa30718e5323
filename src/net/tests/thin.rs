//! Members that have no connection yet, or no longer, find together also where tries to connect fill the lines.

use super::line::{Line, lead};
use super::*;
use crate::net::lease::LeaseEndpoint;
use crate::net::mesh::Mesh;

/// 1 Mbit/s.
const THIN: u32 = 125_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn four_members_are_connected_over_thin_lines() {
    let paper = Paper::new(43, 4);
    // All that a node sends, to whomever and in both planes, goes by its own line.
    let line = |node: &NodeId| (*node, Line::new(Duration::ZERO, 0, THIN));
    let lines: BTreeMap<NodeId, Arc<Line>> = paper.members.keys().map(line).collect();
    let mut nodes = Vec::new();
    for (node, identity) in &paper.identities {
        let mut members = paper.members.clone();
        for (other, peer) in members.iter_mut().filter(|(other, _)| *other != node) {
            peer.address = lead(peer.address, &lines[node], &lines[other]).await;
        }
        let listen = paper.members[node].address;
        let mesh = Mesh::bind(listen, identity.clone(), 1, ConnectionTiming::MESH, Arc::new(Echo::default())).unwrap();
        let (leases, datagrams) = LeaseEndpoint::bind(listen, identity.clone(), 1, ConnectionTiming::LEASE).unwrap();
        mesh.set_members(members.clone());
        leases.set_peers(members);
        nodes.push((mesh, leases, datagrams));
    }
    for (mesh, leases, _) in &nodes {
        until(mesh.connectivity(), "the mesh", all_linked).await;
        until(leases.connectivity(), "the lease plane", all_linked).await;
    }
}
