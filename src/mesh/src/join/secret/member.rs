//! A director's decision whether to invite an applicant.

use super::key::ClusterSecret;
use super::message::Refusal;
use hamesh_model::digest::sha256;
use hamesh_state::codec::REVOCATION_LEVEL;
use hamesh_state::command::{NodeId, Role};
use hamesh_state::state::State;

/// The value under which the cluster records that an operator has removed the member `name`.
pub fn name_digest(name: &str) -> [u8; 32] {
    sha256(format!("hamesh removed member {name}").as_bytes())
}

/// Checks that the holder of `secret` may receive a token for `name` and `role`.
///
/// `proven` is the role whose key the applicant has. `is_running` tests a member.
pub fn check_applicant(
    state: &State,
    secret: &ClusterSecret,
    proven: Role,
    name: &str,
    role: Role,
    is_running: impl Fn(NodeId) -> bool,
) -> Result<(), Refusal> {
    if state.cluster.is_none() {
        return Err(Refusal::NotReady("it is starting".to_owned()));
    }
    if state.format_level() < REVOCATION_LEVEL {
        let reason = "its cluster needs `hamesh upgrade --finalize`";
        return Err(Refusal::NotReady(reason.to_owned()));
    }
    if state.is_revoked(&secret.digest()) {
        return Err(Refusal::Revoked);
    }
    if role == Role::Director && proven != Role::Director {
        return Err(Refusal::WitnessSecret);
    }

    match state.member_named(name) {
        Some(node) if is_running(node) || state.has_session(node) => Err(Refusal::NameInUse {
            name: name.to_owned(),
            address: state.members[&node].address.clone(),
        }),
        None if state.is_revoked(&name_digest(name)) => Err(Refusal::Removed(name.to_owned())),
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::command::{ClusterEpoch, ClusterId, Command, Leadership, NewMember};
    use std::assert_matches;
    use std::net::SocketAddr;

    fn secret() -> ClusterSecret {
        ClusterSecret::parse(&"s".repeat(32)).unwrap()
    }

    /// A cluster with the director `lb1`, after the revocation of `digests`.
    fn cluster(digests: &[[u8; 32]]) -> State {
        let bootstrap = Command::Bootstrap {
            cluster: ClusterId(1),
            name: "edge".into(),
            epoch: ClusterEpoch::FIRST,
            first_member: NewMember {
                name: "lb1".into(),
                role: Role::Director,
                rack: String::new(),
                address: SocketAddr::from(([10, 0, 0, 1], 7112)).into(),
                key: [1; 32],
            },
            tie_breaker: None,
        };
        let mut commands = vec![Command::RaiseFormatLevel(REVOCATION_LEVEL), bootstrap];
        commands.extend(digests.iter().copied().map(Command::Revoke));

        let leadership = Leadership {
            term: 1,
            node: NodeId(1),
        };
        State::default().replayed((1..).zip(&commands).map(|(at, it)| (at, leadership, it)))
    }

    fn check(state: &State, name: &str) -> Result<(), Refusal> {
        let role = Role::Director;
        check_applicant(state, &secret(), role, name, role, |_| false)
    }

    #[test]
    fn revoked_secret_stays_revoked_after_a_takeover() {
        assert_eq!(check(&cluster(&[]), "lb2"), Ok(()));

        let revoked = cluster(&[secret().digest()]);
        let epoch = ClusterEpoch::FIRST.next(9, std::time::Duration::from_secs(9));
        for state in [revoked.continued(epoch).unwrap(), revoked] {
            assert_eq!(check(&state, "lb2"), Err(Refusal::Revoked));
        }
    }

    #[test]
    fn removed_name_is_refused_until_it_is_a_member_again() {
        let state = cluster(&[name_digest("lb1"), name_digest("lb2")]);
        assert_eq!(check(&state, "lb2"), Err(Refusal::Removed("lb2".into())));
        assert_eq!(check(&state, "lb1"), Ok(()));
    }

    #[test]
    fn director_without_a_log_does_not_ask_for_an_upgrade() {
        let refusal = Refusal::NotReady("it is starting".into());
        assert_eq!(check(&State::default(), "lb1"), Err(refusal));
    }

    #[test]
    fn running_member_is_not_replaced() {
        let role = Role::Director;
        let result = check_applicant(&cluster(&[]), &secret(), role, "lb1", role, |_| true);
        assert_matches!(result, Err(Refusal::NameInUse { .. }));
    }

    #[test]
    fn witness_secret_admits_only_a_witness() {
        let state = cluster(&[]);
        let check = |role| check_applicant(&state, &secret(), Role::Witness, "w", role, |_| false);

        assert_eq!(check(Role::Witness), Ok(()));
        assert_eq!(check(Role::Director), Err(Refusal::WitnessSecret));
    }
}
