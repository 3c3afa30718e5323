//! Shared by the unit tests.

use hamesh_state::address::MeshAddress;
use hamesh_state::command::{ClusterEpoch, ClusterId, Command, NewMember, NodeId, Role};
use std::net::Ipv4Addr;

/// The commands that create a cluster with one director, and register it as node 1 with
/// incarnation 1.
pub fn first_member() -> [Command; 2] {
    let address = MeshAddress::from((Ipv4Addr::LOCALHOST, 1));
    let first_member = NewMember {
        name: "lb1".to_owned(),
        role: Role::Director,
        rack: String::new(),
        address: address.clone(),
        key: [0; 32],
    };

    [
        Command::Bootstrap {
            cluster: ClusterId(1),
            name: "c".to_owned(),
            epoch: ClusterEpoch::FIRST,
            first_member,
            tie_breaker: None,
        },
        Command::Register {
            node: NodeId(1),
            incarnation: 1,
            rack: String::new(),
            address,
        },
    ]
}
