//! The facts that a director publishes, and the results that its peers take from them.

use super::*;
use hamesh_gossip::observation::{decode, encode};

impl Cluster {
    /// The results in a director's facts.
    pub(super) fn published_results(&self, node: u64) -> BTreeMap<TargetId, Observation> {
        let layout = self.monitors[&NodeId(node)].catalog.layout();
        decode(layout, &self.facts[&NodeId(node)])
    }

    /// The peers from which a director has at least one result.
    fn reporters(&self, node: u64) -> BTreeSet<NodeId> {
        let monitor = &self.monitors[&NodeId(node)];
        let targets = monitor.catalog.targets().iter();
        targets
            .flat_map(|entry| monitor.remote.peers.observations(entry.id))
            .map(|(node, _)| node)
            .collect()
    }
}

/// A director that does not hold the VIP, and spreads 250 first attempts over ten seconds.
fn warming_up() -> Cluster {
    let mut services = services(250, 0);
    for server in &mut services.get_mut("web").unwrap().servers {
        let check = first_check(server);
        check.warmup = 10 * SECOND;
        check.fall = 1;
        check.rise = 1;
    }

    let mut cluster = Cluster::with_services(2, &services);
    cluster.monitors.remove(&NodeId(1));
    cluster.facts.clear();
    cluster.run_for(STEP, |_, _| true);
    cluster.publications.clear();
    cluster
}

#[test]
fn first_results_are_published_once_a_second_in_few_facts() {
    let mut cluster = warming_up();
    cluster.run_for(12 * SECOND, |_, _| true);
    assert_eq!(cluster.published_results(2).len(), 250);

    // Each of the 64 buckets is published once, or twice if a batch ends within it.
    let mut batches = cluster.publications;
    assert!(batches.len() <= 64 + 12, "{} facts", batches.len());

    batches.dedup();
    for pair in batches.windows(2) {
        assert!(pair[1].1.since(pair[0].1) >= SECOND);
    }
}

#[test]
fn failure_and_recovery_are_published_without_waiting_for_first_results() {
    let mut cluster = warming_up();
    for is_up in [true, false, true, false] {
        for _ in 0..40 {
            cluster.run_for(STEP, |_, _| is_up);

            let monitor = &cluster.monitors[&NodeId(2)];
            let published = cluster.published_results(2).into_values();
            let down = published.filter(|result| result.state != TargetState::Up);
            let policy = &monitor.policies[0];
            assert_eq!(
                down.count(),
                (0..250).filter(|server| policy.is_down(*server)).count()
            );
        }
    }
}

#[test]
fn stable_cluster_publishes_nothing() {
    let mut cluster = Cluster::new(4, 16, 0);
    cluster.run_for(10 * SECOND, |_, server| server > 4);
    cluster.publications.clear();

    cluster.run_for(60 * SECOND, |_, server| server > 4);
    assert_eq!(cluster.publications, []);
    assert_eq!(cluster.reporters(4).len(), 3);
}

#[test]
fn directors_with_different_servers_share_the_results_of_the_common_ones() {
    let responds = |_, server| server % 3 != 0;
    let mut cluster = Cluster::new(6, 200, 0);
    cluster.run_for(6 * SECOND, responds);

    let mut other = services(250, 0);
    let servers = &mut other.get_mut("web").unwrap().servers;
    servers.drain(..50);
    servers.reverse();
    let reload = Event::Configure(fixtures::config(&other));
    cluster.event(NodeId(6), reload, &responds);

    for is_reversed in [false, true] {
        let responds = |node, server| responds(node, server) != is_reversed;
        cluster.run_for(6 * SECOND, responds);
        for node in 1..=6 {
            for server in 51..=200 {
                let is_in_pool = cluster.weight(node, server).is_some();
                assert_eq!(
                    is_in_pool,
                    responds(NodeId(node), server),
                    "{node} {server}"
                );
            }
        }
    }
}

#[test]
fn results_of_dead_or_stalled_director_are_ignored_until_it_returns() {
    let mut cluster = Cluster::new(3, 16, 0);
    cluster.run_for(10 * SECOND, |_, server| server > 4);
    let healthy = cluster.facts.clone();

    let mut faulty = healthy.clone();
    faulty.remove(&NodeId(1));
    let stalled = faulty.get_mut(&NodeId(2)).unwrap();
    stalled.insert(STALLED_KEY.to_owned(), "true".into());
    cluster.event(NodeId(3), Event::Gossip(shared(&faulty)), &|_, _| true);
    assert_eq!(cluster.reporters(3), BTreeSet::new());

    cluster.event(NodeId(3), Event::Gossip(shared(&healthy)), &|_, _| true);
    assert_eq!(cluster.reporters(3), [NodeId(1), NodeId(2)].into());
}

#[test]
fn result_that_only_confirms_others_causes_no_evaluation() {
    let mut cluster = Cluster::new(3, 1, 0);
    cluster.run_for(5 * SECOND, |_, _| true);
    let monitor = cluster.monitors.get_mut(&NodeId(3)).unwrap();
    let id = monitor.catalog.targets()[0].id;

    let mut is_evaluated = |state: Option<TargetState>| {
        let observations = state.map(|state| (id, state.into()));
        let mut facts = encode(&observations.into_iter().collect());
        facts.insert(DIRECTOR_KEY.to_owned(), "1".into());
        cluster.facts.insert(NodeId(2), facts);

        monitor.handle(cluster.now, Event::Gossip(shared(&cluster.facts)));
        monitor.evaluation.running_since.is_some()
    };
    assert!(!is_evaluated(None));
    assert!(!is_evaluated(Some(TargetState::Up)));
    assert!(is_evaluated(Some(TargetState::Down)));
}

#[test]
fn director_that_cannot_check_follows_its_peers_and_reports_it() {
    let holder = NodeId(1);
    let mut cluster = Cluster::new(3, 3, 0);
    cluster.run_for(6 * SECOND, |_, server| server != 1);

    cluster.exhausted.insert(holder);
    cluster.adjustment = |_, _| WeightAdjustment::Absolute(7);
    cluster.run_for(6 * SECOND, |_, server| server != 2);
    assert_eq!(
        [1, 2].map(|server| cluster.weight(1, server)),
        [Some(7), None]
    );
    assert_eq!(
        cluster.blocked[&holder].as_deref(),
        Some("10.0.5.1:80: no port")
    );
    assert_eq!(cluster.published_results(1), BTreeMap::new());

    let failure = cluster.changes[&holder].iter().rfind(|change| !change.up);
    assert_eq!(failure.unwrap().reason.as_deref(), Some("timed out"));

    cluster.exhausted.clear();
    cluster.run_for(4 * SECOND, |_, _| true);
    assert_eq!(cluster.pool_size(1), 3);
    assert_eq!(cluster.blocked[&holder], None);
}

#[test]
fn holder_that_cannot_check_ignores_results_that_already_differed() {
    let blind_standby = |node, _| node == NodeId(1);
    let mut cluster = Cluster::new(2, 3, 0);
    cluster.run_for(6 * SECOND, blind_standby);

    cluster.exhausted.insert(NodeId(1));
    cluster.run_for(10 * SECOND, blind_standby);
    assert_eq!(cluster.pool_size(1), 3);

    cluster.run_for(5 * SECOND, |_, server| server == 2);
    cluster.run_for(5 * SECOND, blind_standby);
    assert_eq!(
        [1, 2, 3].map(|server| cluster.weight(1, server)),
        [Some(1), None, Some(1)]
    );
}

#[test]
fn holder_that_could_never_check_uses_its_peers_results() {
    let mut cluster = Cluster::with_services(2, &BTreeMap::new());
    cluster.exhausted.insert(NodeId(1));
    for node in [1, 2].map(NodeId) {
        let event = Event::Configure(fixtures::config(&services(3, 0)));
        cluster.event(node, event, &|_, server| server != 2);
    }

    cluster.run_for(8 * SECOND, |_, server| server != 2);
    assert_eq!(cluster.pool_size(1), 2);
}

#[test]
fn last_state_stays_if_no_director_can_check() {
    let mut cluster = Cluster::new(3, 3, 0);
    cluster.run_for(5 * SECOND, |_, _| true);
    cluster.exhausted.insert(NodeId(1));
    cluster.run_for(6 * SECOND, |_, server| server != 2);

    cluster.exhausted.extend([NodeId(2), NodeId(3)]);
    cluster.run_for(10 * SECOND, |_, _| true);
    assert_eq!([1, 2, 3].map(|node| cluster.pool_size(node)), [2; 3]);
    assert!(
        cluster
            .server_status(1, 2)
            .explanation
            .contains("last result")
    );
}
