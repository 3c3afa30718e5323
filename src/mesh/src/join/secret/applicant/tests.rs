use super::*;
use std::assert_matches;

const CLUSTER: ClusterId = ClusterId(1);
const OTHER_CLUSTER: ClusterId = ClusterId(2);
const RUN: RunId = 7;

pub(super) fn host(number: u8) -> SocketAddr {
    ([10, 0, 0, number], 7112).into()
}

fn list(numbers: &[u8]) -> BTreeSet<SocketAddr> {
    numbers.iter().copied().map(host).collect()
}

fn director(number: u8, peers: &[u8], promise: Option<Promise>) -> Applicant {
    let peers = list(peers);
    let address = peers.get(&host(number)).copied();
    Applicant::new(Role::Director, address, peers, RUN, promise)
}

fn waiting(proven: Role, peers: &[u8]) -> Report {
    let standing = Standing::Applicant {
        peers: list(peers),
        run: RUN,
    };
    Report { proven, standing }
}

fn member(proven: Role, cluster: ClusterId) -> Report {
    let standing = Standing::Member(cluster);
    Report { proven, standing }
}

fn survey<const N: usize>(results: [(u8, Result<Report, ExchangeError>); N]) -> Survey {
    results
        .map(|(number, result)| (host(number), result))
        .into()
}

fn promise_to(founder: u8) -> Promise {
    Promise {
        founder: host(founder),
        cluster: CLUSTER,
    }
}

#[test]
fn only_the_lowest_director_becomes_a_candidate() {
    let peers = [1, 2, 3];
    let witness = Ok(waiting(Role::Witness, &peers));
    let other = Ok(waiting(Role::Director, &peers));

    let mut second = director(2, &peers, None);
    let decision = second.decide(&survey([(1, witness.clone()), (3, other.clone())]));
    assert_matches!(decision, Decision::Found(_));
    assert_eq!(second.standing(), Err(Refusal::Outdated));

    let decision = director(3, &peers, None).decide(&survey([(1, witness), (2, other)]));
    assert_eq!(decision, Decision::Wait(vec![Obstacle::Founder(host(2))]));
}

#[test]
fn host_without_a_response_prevents_founding() {
    for error in [ExchangeError::Unreachable, ExchangeError::NoSecret] {
        let decision = director(1, &[1, 2], None).decide(&survey([(2, Err(error.clone()))]));
        let obstacle = Obstacle::NoResponse(host(2), error);
        assert_eq!(decision, Decision::Wait(vec![obstacle]));
    }
}

#[test]
fn founder_stays_an_applicant_while_a_vip_is_in_use() {
    let mut founder = director(1, &[1, 2], None);
    let founding = survey([(2, Ok(waiting(Role::Director, &[1, 2])))]);

    founder.set_vip_in_use(true);
    let decision = founder.decide(&founding);
    assert_eq!(decision, Decision::Wait(vec![Obstacle::VipInUse]));
    assert!(founder.standing().is_ok());

    let joined = survey([(2, Ok(member(Role::Director, CLUSTER)))]);
    assert_eq!(founder.decide(&joined), Decision::Apply(vec![host(2)]));

    founder.set_vip_in_use(false);
    assert_matches!(founder.decide(&founding), Decision::Found(_));
}

#[test]
fn unlisted_host_does_not_found() {
    let other = Ok(waiting(Role::Director, &[2, 3]));
    let decision = director(1, &[2, 3], None).decide(&survey([(2, other.clone()), (3, other)]));
    assert_eq!(decision, Decision::Wait(vec![Obstacle::Unlisted]));
}

#[test]
fn lists_are_compared_only_for_founding() {
    let shorter = Ok(waiting(Role::Director, &[1, 2]));

    let before = survey([(1, Err(ExchangeError::Unreachable)), (2, shorter.clone())]);
    let disagreement = Disagreement::List(host(2), list(&[1, 2]));
    let decision = director(3, &[1, 2, 3], None).decide(&before);
    assert_eq!(decision, Decision::Fail(disagreement));

    let after = survey([(1, Ok(member(Role::Director, CLUSTER))), (2, shorter)]);
    let decision = director(3, &[1, 2, 3], None).decide(&after);
    assert_eq!(decision, Decision::Apply(vec![host(1)]));
}

#[test]
fn wrong_secret_fails_the_later_host_at_once_and_the_earlier_one_if_it_lasts() {
    let rejected = survey([(2, Err(ExchangeError::OtherSecret))]);
    let failure = Decision::Fail(Disagreement::Secret(host(2)));
    assert_eq!(director(1, &[1, 2], None).decide(&rejected), failure);

    let mut earlier = director(1, &[1, 2], None);
    earlier.decide(&survey([(2, Err(ExchangeError::Unreachable))]));
    for _ in 0..TOLERATED_DISAGREEMENTS {
        assert_matches!(earlier.decide(&rejected), Decision::Wait(_));
    }
    assert_eq!(earlier.decide(&rejected), failure);
}

#[test]
fn members_of_two_clusters_are_an_error() {
    let results = survey([
        (1, Ok(member(Role::Director, CLUSTER))),
        (2, Ok(member(Role::Director, OTHER_CLUSTER))),
    ]);
    let failure = Decision::Fail(Disagreement::Clusters(host(1), host(2)));
    assert_eq!(director(3, &[1, 2, 3], None).decide(&results), failure);
}

#[test]
fn witness_secret_gives_no_power_over_a_director() {
    let mut applicant = director(1, &[1, 2], None);

    let decision = applicant.decide(&survey([(2, Ok(member(Role::Witness, CLUSTER)))]));
    assert_matches!(decision, Decision::Wait(_));

    let result = applicant.make_promise(Role::Witness, promise_to(2), RUN);
    assert_eq!(result, Err(Refusal::WitnessSecret));
}

#[test]
fn promise_is_made_only_in_the_surveyed_run() {
    let mut applicant = director(2, &[1, 2], None);
    let result = applicant.make_promise(Role::Director, promise_to(1), RUN + 1);
    assert_eq!(result, Err(Refusal::Outdated));

    applicant.accept_invitation(host(1), CLUSTER).unwrap();
    let result = applicant.make_promise(Role::Director, promise_to(1), RUN);
    assert_eq!(result, Err(Refusal::Outdated));
}

#[test]
fn promise_binds_a_host_that_restarts_with_another_list() {
    let promise = promise_to(1);
    let mut applicant = director(2, &[2, 3], Some(promise));
    let bound = Decision::Wait(vec![Obstacle::Promised(promise)]);

    let founding = survey([(3, Ok(waiting(Role::Director, &[2, 3])))]);
    assert_eq!(applicant.decide(&founding), bound);

    let foreign = survey([(3, Ok(member(Role::Director, OTHER_CLUSTER)))]);
    assert_eq!(applicant.decide(&foreign), bound);
    assert_eq!(
        applicant.accept_invitation(host(3), OTHER_CLUSTER),
        Err(promise)
    );

    let result = applicant.make_promise(Role::Director, promise_to(3), RUN);
    assert_eq!(result, Err(Refusal::Promised(promise)));
}

#[test]
fn promised_host_joins_the_promised_cluster_or_that_of_its_founder() {
    for (through, cluster) in [(3, CLUSTER), (1, OTHER_CLUSTER)] {
        let mut applicant = director(2, &[1, 2, 3], Some(promise_to(1)));
        assert_eq!(applicant.accept_invitation(host(through), cluster), Ok(()));
    }
}
