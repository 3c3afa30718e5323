//! The directors of an anycast service derive the same table, apart from unreachable servers.

use super::*;
use crate::testing::resolve_config;

fn anycast_services() -> BTreeMap<String, ServiceConfig> {
    let mut services = services(4, 0);
    let service = services.get_mut("web").unwrap();
    service.anycast = true;
    service
        .servers
        .iter_mut()
        .for_each(|server| (server.weight, server.inhibit_on_failure) = (10, true));
    services
}

/// The [`anycast_services`], with a VIP that has the additional `keys`.
fn anycast_config(keys: &str) -> Arc<Config> {
    let config = resolve_config(&format!(
        "[vip.web]\nmode = 'anycast'\naddresses = ['203.0.113.10']\n{keys}\n\
         [service.web]\nlisten = '203.0.113.10:80'\nforwarding = 'direct'\n",
    ));
    Arc::new(Config {
        services: anycast_services(),
        ..Arc::unwrap_or_clone(config)
    })
}

impl Cluster {
    /// Directors 1 to `count`, which all take part in the anycast VIP `web`.
    fn anycast(count: u64) -> Self {
        let mut cluster = Self::with_services(count, &anycast_services());
        (1..=count).for_each(|node| cluster.set_announcers(node, &[], |_, _| true));
        cluster
    }

    fn set_announcers(
        &mut self,
        node: u64,
        announcers: &[u64],
        responds: impl Fn(NodeId, u8) -> bool,
    ) {
        let instances = [(
            "web".to_owned(),
            announcers.iter().copied().map(NodeId).collect(),
        )];
        self.event(
            NodeId(node),
            Event::AnycastInstances(instances.into()),
            &responds,
        );
    }

    fn start_director(&mut self, node: u64) {
        let monitor = HealthMonitor::new(
            self.now,
            NodeId(node),
            fixtures::config(&anycast_services()),
        );
        self.monitors.insert(NodeId(node), monitor);
    }

    /// The weights of the four servers. Panics unless all directors have the same table.
    fn common_weights(&self) -> [u32; 4] {
        for node in self.monitors.keys() {
            assert_eq!(self.desired[node], self.desired[&NodeId(1)], "{node}");
        }
        [1, 2, 3, 4].map(|server| self.weight(1, server).unwrap())
    }
}

#[test]
fn majority_decides_about_replies_on_every_director() {
    let mut cluster = Cluster::anycast(5);
    cluster.answers_failures = true;
    // Server n fails on n directors.
    cluster.run_for(8 * SECOND, |node, server| node.0 > server.into());
    assert_eq!(cluster.common_weights(), [10, 10, 0, 0]);
    let explanation = |node, server| cluster.server_status(node, server).explanation;
    assert_eq!(
        explanation(5, 3),
        "down on 3 of 5 directors that get an answer; the majority decides"
    );
    assert_eq!(
        explanation(5, 2),
        "up on 3 of 5 directors that get an answer; the majority decides"
    );
    assert_eq!(
        explanation(1, 2),
        "up on 3 of 5 directors that get an answer; the majority decides"
    );
    assert_eq!(cluster.server_status(1, 2).state, ServerState::Up);
}

#[test]
fn weight_is_the_median_on_every_director() {
    let mut cluster = Cluster::anycast(3);
    cluster.answers_failures = true;
    cluster.adjustment =
        |node, _| WeightAdjustment::Absolute([2, 7, 30][usize::try_from(node.0).unwrap() - 1]);
    cluster.run_for(3 * SECOND, |_, _| true);
    assert_eq!(cluster.common_weights(), [7; 4]);
    cluster.run_for(6 * SECOND, |node, server| {
        server != 4 && (node, server) != (NodeId(2), 1)
    });
    assert_eq!(cluster.common_weights(), [30, 7, 7, 0]);
}

#[test]
fn unreachable_server_is_down_only_on_its_director() {
    let mut cluster = Cluster::anycast(3);
    cluster.run_for(8 * SECOND, |node, server| node.0 == u64::from(server));
    for node in 1..=3 {
        for server in 1..=4 {
            let expected = if server == node { 10 } else { 0 };
            assert_eq!(cluster.weight(node.into(), server), Some(expected));
        }
    }

    let explanation = |server| cluster.server_status(1, server).explanation;
    assert_eq!(
        explanation(2),
        "no answer here, but up on 1 of 1 directors that get an answer: check the network path"
    );
    assert_eq!(explanation(4), "no director gets an answer");
}

#[test]
fn majority_that_loses_and_regains_its_paths_removes_no_server_elsewhere() {
    let mut cluster = Cluster::anycast(3);
    cluster.run_for(3 * SECOND, |_, _| true);
    for is_connected in [false, true] {
        cluster.run_for(8 * SECOND, |node, _| is_connected || node == NodeId(3));
    }

    assert_eq!(cluster.common_weights(), [10; 4]);
    assert_eq!(cluster.changes.get(&NodeId(3)), None);
}

#[test]
fn director_that_cannot_check_keeps_its_vote() {
    let rejects_peer = |node, _| node == NodeId(1);
    let mut cluster = Cluster::anycast(2);
    cluster.answers_failures = true;
    cluster.run_for(6 * SECOND, rejects_peer);

    cluster.exhausted.insert(NodeId(1));
    cluster.run_for(8 * SECOND, rejects_peer);
    assert_eq!(cluster.weight(1, 1), Some(10));
}

#[test]
fn table_is_stable_while_directors_join_and_die() {
    let responds = |_, server| server != 2;
    let mut cluster = Cluster::anycast(3);
    cluster.run_for(5 * SECOND, |_, _| true);
    cluster.run_for(5 * SECOND, responds);
    let table = cluster.desired[&NodeId(1)].clone();
    assert_eq!(cluster.common_weights(), [10, 0, 10, 10]);

    cluster.start_director(4);
    cluster.set_announcers(4, &[1, 2, 3], responds);
    assert_ne!(
        cluster.desired[&NodeId(4)],
        table,
        "a new director assumes that all servers are up"
    );
    for step in 0..200 {
        if step == 100 {
            cluster.monitors.remove(&NodeId(3));
            cluster.facts.remove(&NodeId(3));
        }
        cluster
            .ready
            .iter()
            .for_each(|node| assert_eq!(cluster.desired[node], table, "{node} at step {step}"));
        cluster.run_for(STEP, responds);
    }
    assert!(cluster.ready.contains(&NodeId(4)));
}

#[test]
fn director_is_not_ready_without_the_results_of_an_announcer() {
    let mut cluster = Cluster::anycast(1);
    cluster.start_director(2);
    cluster.set_announcers(2, &[1, 3], |_, _| true);
    cluster.run_for(5 * SECOND, |_, _| true);
    assert_eq!(cluster.ready, [NodeId(1)].into());
    cluster.set_announcers(2, &[1], |_, _| true);
    cluster.run_for(SECOND, |_, _| true);
    assert_eq!(cluster.ready, [NodeId(1), NodeId(2)].into());
}

#[test]
fn director_is_not_ready_until_it_can_read_the_results_of_an_announcer() {
    let responds = |_, _| true;
    let mut larger = anycast_services();
    larger.extend(services(250, 0).into_values().map(|service| {
        let other = ServiceConfig {
            vip: None,
            ..service
        };
        ("other".to_owned(), other)
    }));

    for resumes in [true, false] {
        let mut cluster = Cluster::with_services(1, &larger);
        cluster.run_for(5 * SECOND, responds);

        // Director 1 sends no lists of its targets while it does not run.
        let announcer = cluster.monitors.remove(&NodeId(1)).unwrap();
        cluster.start_director(2);
        cluster.set_announcers(2, &[1], responds);
        cluster.run_for(5 * SECOND, responds);
        assert_eq!(cluster.ready, BTreeSet::new());

        if resumes {
            cluster.monitors.insert(NodeId(1), announcer);
        } else {
            let facts = cluster.facts.get_mut(&NodeId(1)).unwrap();
            facts.insert(STALLED_KEY.to_owned(), "true".into());
        }
        cluster.run_for(SECOND, responds);
        assert_eq!(cluster.ready, [NodeId(2)].into());
    }
}

#[test]
fn ready_director_has_published_all_its_results() {
    let mut cluster = Cluster::with_services(1, &BTreeMap::new());
    cluster.start_director(2);
    cluster.run_for(STEP, |_, _| true);
    cluster.set_announcers(2, &[], |_, _| true);
    cluster
        .monitors
        .get_mut(&NodeId(2))
        .unwrap()
        .publication
        .not_before = 60 * SECOND;

    cluster.run_for(SECOND, |_, _| true);
    assert_eq!(cluster.ready, [NodeId(2)].into());
    assert_eq!(cluster.published_results(2).len(), 4);
}

#[test]
fn director_outside_the_vip_group_does_not_vote() {
    let mut cluster = Cluster::anycast(1);
    (2..=3).for_each(|node| cluster.start_director(node));
    cluster.run_for(6 * SECOND, |node, _| node == NodeId(1));
    assert_eq!(cluster.common_weights(), [10; 4]);
}

/// Directors without services publish no results.
#[test]
fn waiting_director_is_ready_when_a_reload_removes_the_services() {
    let mut cluster = Cluster::with_services(1, &anycast_services());
    cluster.set_announcers(1, &[2], |_, _| true);
    cluster.run_for(SECOND, |_, _| true);
    assert_eq!(cluster.ready, BTreeSet::new());
    cluster.event(
        NodeId(1),
        Event::Configure(fixtures::config(&BTreeMap::new())),
        &|_, _| true,
    );
    assert_eq!(cluster.ready, [NodeId(1)].into());
}

#[test]
fn director_that_starts_alone_is_ready_only_if_it_serves_without_a_quorum() {
    for (quorum_loss, is_ready) in [("serve", true), ("release", false)] {
        for knows_announcers in [true, false] {
            let config = anycast_config(&format!("quorum_loss = '{quorum_loss}'"));
            let mut cluster = Cluster::with_services(1, &BTreeMap::new());
            let monitor = HealthMonitor::new(cluster.now, NodeId(2), config);
            cluster.monitors.insert(NodeId(2), monitor);
            cluster.event(NodeId(2), Event::Tick, &|_, _| true);
            if knows_announcers {
                cluster.set_announcers(2, &[2, 3], |_, _| true);
            }

            cluster.run_for(PEER_TIMEOUT - SECOND, |_, _| true);
            assert_eq!(cluster.ready, BTreeSet::new());
            cluster.run_for(2 * SECOND, |_, _| true);
            assert_eq!(cluster.ready.contains(&NodeId(2)), is_ready);
        }
    }
}

#[test]
fn tracked_quorum_is_reported_only_from_results() {
    let config = anycast_config("track = [{ service = 'web' }]");
    let mut cluster = Cluster::anycast(1);
    cluster.run_for(8 * SECOND, |_, _| false);

    let monitor = HealthMonitor::new(cluster.now, NodeId(2), config);
    cluster.monitors.insert(NodeId(2), monitor);
    cluster.set_announcers(2, &[], |_, _| false);
    cluster.run_for(8 * SECOND, |_, _| false);
    assert_eq!(cluster.quorums[&NodeId(2)], [false]);

    cluster.run_for(5 * SECOND, |_, server| server == 1);
    cluster.run_for(5 * SECOND, |_, _| false);
    assert_eq!(cluster.quorums[&NodeId(2)], [false, true, false]);
}
