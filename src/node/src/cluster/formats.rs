//! Compares the format levels that the members support with the level of the cluster.
//!
//! A format level is a version of the messages and stored types. The cluster's level may only be
//! raised to one that every member supports.

use hamesh_mesh::transport::PeerConnectivity;
use hamesh_state::codec::{FormatLevel, LEVELS, LevelRange};
use hamesh_state::command::NodeId;
use hamesh_state::state::State;
use std::collections::BTreeMap;

/// The levels that each node supports.
pub type SupportedLevels = BTreeMap<NodeId, LevelRange>;

/// A member that prevents raising the cluster's format level.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RaiseError {
    #[error(
        "cannot raise the format level to {level}: {node} is unreachable. Start it, or remove it"
    )]
    Unreachable { level: FormatLevel, node: String },
    #[error(
        "cannot raise the format level to {level}: {node} supports {supported}. Upgrade it first"
    )]
    Unsupported {
        level: FormatLevel,
        node: String,
        supported: LevelRange,
    },
}

/// Returns the levels of `local`, and those that its connected peers announced in the handshake.
pub fn supported_levels(
    local: NodeId,
    peers: &BTreeMap<NodeId, PeerConnectivity>,
) -> SupportedLevels {
    let mut supported = SupportedLevels::new();
    for (node, peer) in peers {
        if let Some(connection) = peer.outgoing {
            supported.insert(*node, connection.levels);
        }
    }

    supported.insert(local, LEVELS);
    supported
}

/// Checks that every member is known to support `level`.
pub fn check_raise(
    state: &State,
    supported: &SupportedLevels,
    level: FormatLevel,
) -> Result<(), RaiseError> {
    for (id, member) in &state.members {
        let node = member.name.clone();
        let Some(&supported) = supported.get(id) else {
            return Err(RaiseError::Unreachable { level, node });
        };
        if !supported.contains(level) {
            return Err(RaiseError::Unsupported {
                level,
                node,
                supported,
            });
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::command::{ClusterEpoch, ClusterId, Command, Leadership, NewMember, Role};

    #[test]
    fn raise_needs_every_member_to_be_connected_and_upgraded() {
        let (name, address) = ("lb1".to_owned(), ([10, 0, 0, 1], 7112).into());
        let first_member = NewMember {
            name,
            role: Role::Director,
            rack: String::new(),
            address,
            key: [0; 32],
        };
        let bootstrap = Command::Bootstrap {
            cluster: ClusterId(1),
            name: String::new(),
            epoch: ClusterEpoch::FIRST,
            first_member,
            tie_breaker: None,
        };
        let mut state = State::default();
        state.apply(1, Leadership::default(), &bootstrap);
        let supported = LevelRange {
            oldest: 1,
            newest: 2,
        };
        let (levels, node) = (SupportedLevels::from([(NodeId(1), supported)]), || {
            "lb1".to_owned()
        });
        assert_eq!(check_raise(&state, &levels, 2), Ok(()));
        assert_eq!(
            check_raise(&state, &levels, 3),
            Err(RaiseError::Unsupported {
                level: 3,
                node: node(),
                supported
            })
        );
        assert_eq!(
            check_raise(&state, &[].into(), 2),
            Err(RaiseError::Unreachable {
                level: 2,
                node: node()
            })
        );
    }
}
