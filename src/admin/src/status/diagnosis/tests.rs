//! The problems that the local and the cluster checks report together.

use super::causes::arrange;
use super::cluster::{check_vips, check_voters};
use super::local::{check_connections, check_power_fencing, check_tie_breaker};
use crate::status::catalogue::{self, Occurrence, ProblemSet};
use crate::status::fixtures::{LB1, LB2, LB3, TestCluster, VIP, failure, slow_disks};
use crate::status::snapshot::Snapshot;
use crate::status::standing::Standings;
use hamesh_fencing::tie_breaker;
use hamesh_mesh::transport::FailureCause;
use hamesh_node::problem::{Condition, Problem, ProblemCode, Severity};
use hamesh_state::command::{Command, GroupDefinition, Role, SessionId};
use std::sync::Arc;
use std::time::Duration;

/// Runs the checks that need only a snapshot. Returns the problems ordered by code.
fn diagnose(snapshot: &Snapshot) -> Vec<Problem> {
    let mut node = ProblemSet::default();
    check_connections(snapshot, &mut node);
    check_power_fencing(snapshot, &mut node);
    check_tie_breaker(snapshot, &mut node);
    let mut problems: Vec<_> = node.problems(Some("lb1")).collect();

    let mut cluster = ProblemSet::default();
    check_voters(snapshot, &mut cluster);
    check_vips(
        snapshot,
        &Standings::new(snapshot, &problems),
        &problems,
        &mut cluster,
    );
    problems.extend(cluster.problems(None));

    problems.sort_by_key(|problem| problem.code.to_string());
    problems
}

fn codes(problems: &[Problem]) -> Vec<String> {
    problems
        .iter()
        .map(|problem| problem.code.to_string())
        .collect()
}

#[test]
fn healthy_cluster_has_no_problem() {
    let problems = diagnose(&TestCluster::with_holder(LB2).snapshot());
    assert!(problems.is_empty(), "{problems:?}");
}

#[test]
fn unreachable_voter_ends_the_failure_margin() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.disconnect(LB3);

    let problems = diagnose(&cluster.snapshot());
    assert_eq!(codes(&problems), ["node_unreachable", "too_few_voters"]);
    assert_eq!(problems[0].message, "cannot reach lb3");
}

/// The advice of `too_few_voters`, unless `hamesh status` hides that problem as a consequence.
fn listed_voter_advice(cluster: &TestCluster) -> Option<String> {
    let snapshot = cluster.snapshot();
    let mut problems = diagnose(&snapshot);
    arrange(&snapshot, "lb1", &mut problems);

    problems.retain(|problem| problem.code == ProblemCode::TooFewVoters && !problem.consequence);
    problems.pop()?.advice
}

#[test]
fn absent_member_without_a_vote_is_named_for_removal() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.voters = [LB2].into();
    let advice = listed_voter_advice(&cluster).unwrap();
    assert!(!advice.contains("remove"), "{advice}");

    cluster.disconnect(LB3);
    let advice = listed_voter_advice(&cluster).unwrap();
    assert!(advice.contains("`hamesh node remove lb3`"), "{advice}");
}

#[test]
fn absent_voter_is_named_for_removal_if_a_tie_breaker_would_replace_it() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.disconnect(LB3);
    assert_eq!(listed_voter_advice(&cluster), None);

    let mut snapshot = cluster.snapshot();
    Arc::make_mut(&mut snapshot.state).tie_breaker = Some([203, 0, 113, 1].into());
    let advice = listed_causes(&snapshot, Vec::new()).concat();
    assert!(advice.contains("one more failure"), "{advice}");
}

#[test]
fn last_voter_reports_that_it_must_return_first() {
    let mut cluster = TestCluster::with_holder(LB1);
    cluster.disconnect(LB2);
    cluster.disconnect(LB3);
    let mut snapshot = cluster.snapshot();
    snapshot.voters = [LB1].into();

    let mut problems = diagnose(&snapshot);
    arrange(&snapshot, "lb1", &mut problems);
    problems.retain(|problem| problem.code == ProblemCode::TooFewVoters && !problem.consequence);
    assert!(
        problems[0]
            .message
            .contains("lb1 has the only vote, and must return first")
    );
}

#[test]
fn last_voter_need_not_return_first_while_its_witness_runs() {
    let mut cluster = TestCluster::with_holder(LB1);
    cluster.disconnect(LB2);
    cluster.voters = [LB1].into();
    let mut snapshot = cluster.snapshot();
    let state = Arc::make_mut(&mut snapshot.state);
    state.members.get_mut(&LB3).unwrap().role = Role::Witness;

    let problems = diagnose(&snapshot);
    assert!(codes(&problems).contains(&"too_few_voters".to_owned()));
    assert!(!format!("{problems:?}").contains("must return first"));
}

#[test]
fn lost_quorum_hides_the_problems_of_vips() {
    let mut cluster = TestCluster::without_holder();
    cluster.disconnect(LB2);
    cluster.disconnect(LB3);

    let problems = diagnose(&cluster.snapshot());
    assert_eq!(
        codes(&problems),
        ["no_quorum", "node_unreachable", "node_unreachable"]
    );
    assert_eq!(
        problems[0].message,
        "has no quorum: it reaches 1 of 3 voters"
    );
}

#[test]
fn connected_voters_without_leader_have_no_quorum() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.leader = None;

    let problems = diagnose(&cluster.snapshot());
    assert_eq!(codes(&problems), ["no_quorum"]);
    assert_eq!(
        problems[0].message,
        "has no quorum: no leader has been elected"
    );
}

#[test]
fn election_after_the_loss_of_one_voter_needs_no_recovery_unless_another_lags() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.leader = None;
    cluster.disconnect(LB2);
    let mut snapshot = cluster.snapshot();

    let causes = listed_causes(&snapshot, Vec::new());
    assert!(causes[0].contains("no leader"), "{causes:?}");
    assert!(!causes.concat().contains("recover"), "{causes:?}");

    snapshot.lagging.insert(LB3);
    let causes = listed_causes(&snapshot, Vec::new());
    assert!(causes[0].contains("Start or repair lb2, lb3"), "{causes:?}");
    assert!(causes[0].contains("`hamesh recover`"), "{causes:?}");
}

#[test]
fn voters_that_are_rejoining_need_no_start_or_connection() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.leader = None;
    let mut snapshot = cluster.snapshot();
    snapshot.participants.nodes = [LB1].into();

    let causes = listed_causes(&snapshot, Vec::new()).concat();
    assert!(causes.contains("it reaches 3 of 3 voters"), "{causes}");
    assert!(causes.contains("See the problems of lb2, lb3"), "{causes}");
}

#[test]
fn node_that_is_alone_at_a_new_address_is_advised_to_connect() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.leader = None;
    cluster.disconnect(LB2);
    cluster.disconnect(LB3);
    let mut snapshot = cluster.snapshot();
    Arc::make_mut(&mut snapshot.config).node.address = ([127, 0, 0, 31], 7112).into();

    let causes = listed_causes(&snapshot, Vec::new()).concat();
    assert!(causes.contains("`hamesh node connect"), "{causes}");
    assert!(!causes.contains("recover"), "{causes}");
}

#[test]
fn silent_tie_breaker_is_no_reason_to_recover_at_a_new_address() {
    let mut cluster = TestCluster::tie_breaker_pair();
    cluster.disconnect(LB2);
    let mut snapshot = cluster.snapshot();
    Arc::get_mut(&mut snapshot.failover).unwrap().tie_breaker = Some(tie_breaker::Status {
        stage: tie_breaker::Stage::Waiting,
        is_answering: false,
        has_failed: true,
        is_peer_active: false,
        is_peer_serving: false,
        has_peer_beacon: false,
        last_rehearsal: None,
    });
    let count_problems = |snapshot: &Snapshot| {
        let mut problems = ProblemSet::default();
        check_tie_breaker(snapshot, &mut problems);
        problems.problems(None).count()
    };
    assert_eq!(count_problems(&snapshot), 2);

    Arc::make_mut(&mut snapshot.config).node.address = ([127, 0, 0, 31], 7112).into();
    assert_eq!(count_problems(&snapshot), 1, "only the silence is reported");
}

#[test]
fn lease_port_blocked_to_all_peers_ends_the_lease_quorum() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.block_lease_port(LB2);
    cluster.block_lease_port(LB3);

    let problems = diagnose(&cluster.snapshot());
    assert_eq!(codes(&problems), ["lease_port_blocked"; 2]);
    assert_eq!(
        problems[0].message,
        "cannot reach the lease port of lb2, lb3"
    );
    assert!(!problems[0].is(Condition::NoLeaseQuorum) && problems[1].is(Condition::NoLeaseQuorum));
}

#[test]
fn holder_without_lease_quorum_does_not_count_as_serving() {
    let mut cluster = TestCluster::with_holder(LB1);
    cluster.block_lease_port(LB2);
    cluster.block_lease_port(LB3);

    let problems = diagnose(&cluster.snapshot());
    assert!(
        codes(&problems).contains(&"no_holder".to_owned()),
        "{problems:?}"
    );
}

#[test]
fn vip_without_holder_is_reported() {
    let problems = diagnose(&TestCluster::without_holder().snapshot());
    assert_eq!(codes(&problems), ["no_holder"]);
    assert_eq!(problems[0].vips, [VIP]);
}

#[test]
fn grant_from_before_a_boot_is_no_holder() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.restart(LB2);
    cluster.report_no_session(LB2);
    assert_eq!(codes(&diagnose(&cluster.snapshot())), ["no_holder"]);

    cluster.report_session(LB2, SessionId(1000));
    assert_eq!(codes(&diagnose(&cluster.snapshot())), ["no_holder"]);
}

#[test]
fn late_report_and_restart_in_place_are_no_problem() {
    let expect = |cluster: &TestCluster, is_running| {
        let snapshot = cluster.snapshot();
        assert_eq!(snapshot.has_running_holder(VIP), is_running);
        assert!(diagnose(&snapshot).is_empty());
    };

    let mut cluster = TestCluster::with_holder(LB2);
    expect(&cluster, None);

    cluster.report_no_session(LB2);
    expect(&cluster, Some(true));

    cluster.restart(LB2);
    expect(&cluster, None);

    cluster.report_session(LB2, cluster.session(LB2));
    expect(&cluster, Some(true));
}

#[test]
fn drained_node_is_no_standby() {
    let drain = |node| Command::Drain {
        node,
        drained: true,
    };
    let mut cluster = TestCluster::with_holder(LB2);

    cluster.apply(&drain(LB1));
    let problems = diagnose(&cluster.snapshot());
    assert!(problems.is_empty(), "{problems:?}");

    cluster.apply(&drain(LB3));
    let problems = diagnose(&cluster.snapshot());
    assert_eq!(codes(&problems), ["no_standby"]);
    assert_eq!(problems[0].vips, [VIP]);
}

#[test]
fn lagging_voter_blocks_the_failover_from_an_unreachable_holder() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.disconnect(LB2);
    let mut snapshot = cluster.snapshot();
    snapshot.lagging.insert(LB3);

    let problems = diagnose(&snapshot);
    assert_eq!(
        codes(&problems),
        [
            "no_holder",
            "node_lagging",
            "node_unreachable",
            "too_few_voters"
        ]
    );
    assert_eq!(
        problems[0].message,
        "its holder lb2 is unreachable, and too few voters are in service for a failover"
    );
}

#[test]
fn slow_disks_stall_the_failover_only_if_a_quorum_needs_them() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.disconnect(LB2);
    let snapshot = cluster.snapshot();

    let vip_problems = |slow_node| {
        let received = slow_disks(&[slow_node]);

        let mut found = ProblemSet::default();
        let standings = Standings::new(&snapshot, &received);
        check_vips(&snapshot, &standings, &received, &mut found);
        let messages = found.problems(None).map(|problem| problem.message);
        messages.collect::<Vec<_>>()
    };

    assert!(vip_problems("lb2").is_empty());
    assert_eq!(
        vip_problems("lb3"),
        ["its holder lb2 does not serve it, and the failover waits for the disks"]
    );
}

/// The lines of `hamesh status`, after the peers have sent the problems in `received`.
fn listed_causes(snapshot: &Snapshot, received: Vec<(&str, Occurrence)>) -> Vec<String> {
    let mut problems = diagnose(snapshot);
    for (node, found) in received {
        let mut report = ProblemSet::default();
        report.add(found);
        problems.extend(report.problems(Some(node)));
    }
    arrange(snapshot, "lb1", &mut problems);

    let causes = problems.iter().filter(|problem| !problem.consequence);
    causes.map(Problem::to_string).collect()
}

fn cannot_reach(node: &str) -> Occurrence {
    catalogue::node_unreachable(node, &failure(FailureCause::TimedOut), false)
}

#[test]
fn stopped_node_is_one_problem_of_that_node() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.fail(LB3, FailureCause::PortClosed);
    let snapshot = cluster.snapshot();

    assert_eq!(
        listed_causes(&snapshot, vec![("lb2", cannot_reach("lb3"))]),
        [
            "lb3: is unreachable: nothing listens on its port. Run `systemctl start hamesh` there. \
          If it runs, a firewall rejects UDP ports 7112 and 7113"
        ]
    );

    let partial = listed_causes(&snapshot, Vec::new());
    assert!(partial[0].starts_with("lb3: is unreachable from lb1: "));
}

#[test]
fn firewall_is_blamed_only_with_evidence() {
    let describe = |cause| {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.fail(LB3, cause);
        let snapshot = cluster.snapshot();
        listed_causes(&snapshot, vec![("lb2", cannot_reach("lb3"))]).concat()
    };

    assert_eq!(
        describe(FailureCause::NoArpReply),
        "lb3: is unreachable: its host does not answer ARP, so it is off or unplugged. \
         Check its power and its network cable, and that it has this address"
    );

    let behind_router = describe(FailureCause::HostDown);
    assert!(behind_router.contains("probably off"), "{behind_router}");
    assert!(!behind_router.contains("firewall"), "{behind_router}");

    for cause in [FailureCause::TimedOut, FailureCause::Silent] {
        let text = describe(cause);
        let (first_step, _) = text.split_once("If the host is up").unwrap();
        assert!(first_step.contains("Check its power"), "{text}");
        assert!(!first_step.contains("firewall"), "{text}");
    }

    let filtered = describe(FailureCause::Dropped);
    assert!(filtered.contains("its host is up, but a firewall drops"));
}

#[test]
fn broken_path_between_two_peers_is_one_problem() {
    let snapshot = TestCluster::with_holder(LB2).snapshot();
    let received = vec![("lb2", cannot_reach("lb3")), ("lb3", cannot_reach("lb2"))];

    let causes = listed_causes(&snapshot, received);
    assert_eq!(causes.len(), 1, "{causes:?}");
    assert!(causes[0].starts_with("lb2: cannot reach lb3"));
}

#[test]
fn blocked_port_belongs_to_the_node_that_lost_most_peers() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.block_lease_port(LB3);
    let blocked = |nodes: &[&str]| {
        catalogue::lease_port_blocked(nodes.iter().copied().map(str::to_owned).collect(), 7113)
    };
    let received = vec![
        ("lb2", blocked(&["lb3"])),
        ("lb3", blocked(&["lb1", "lb2"])),
        ("lb3", catalogue::no_lease_quorum(7113)),
    ];

    assert_eq!(
        listed_causes(&cluster.snapshot(), received),
        ["lb3: cannot reach the lease port of lb1, lb2. Open UDP 7113 in both directions"]
    );
}

#[test]
fn local_cause_comes_first_and_lack_of_standbys_is_listed_beside_drains() {
    let mut cluster = TestCluster::with_holder(LB2);
    for node in [LB1, LB3] {
        cluster.apply(&Command::Drain {
            node,
            drained: true,
        });
    }
    let causes = listed_causes(&cluster.snapshot(), Vec::new());
    assert!(causes[0].contains("no standby"), "{causes:?}");

    let received = vec![
        ("lb2", catalogue::powering_off("lb3")),
        ("lb1", catalogue::disk_nearly_full()),
    ];
    let causes = listed_causes(&cluster.snapshot(), received);
    assert!(causes[0].starts_with("lb1: "), "{causes:?}");
}

#[test]
fn other_vrid_explains_the_missing_advertisements_of_that_vip_only() {
    let snapshot = TestCluster::with_holder(LB2).snapshot();
    let holder = snapshot.config.instances[VIP].definition();
    let mismatch = catalogue::definition_mismatch(
        "lb3",
        &GroupDefinition {
            vrid: 2,
            ..holder.clone()
        },
        &holder,
    );

    let causes_without_adverts = |vip: &str| {
        let mut report = ProblemSet::default();
        report.add_for([VIP.to_owned()], mismatch.clone());
        report.add_for([vip.to_owned()], catalogue::no_adverts("lb2".to_owned()));
        let mut problems: Vec<_> = report.problems(Some("lb3")).collect();
        arrange(&snapshot, "lb1", &mut problems);
        problems.retain(|problem| !problem.consequence);
        codes(&problems).join(" ")
    };

    assert_eq!(causes_without_adverts(VIP), "config_drift");
    assert!(causes_without_adverts("mail").contains("holder_unreachable"));
}

#[test]
fn node_that_cannot_install_the_revision_explains_the_drift() {
    let snapshot = TestCluster::with_holder(LB2).snapshot();
    let causes_beside_drift = |found: Occurrence| {
        let mut cluster = ProblemSet::default();
        cluster.add(catalogue::file_drift(
            &["vip.web.notify".to_owned()].into(),
            &["lb1, lb2".to_owned(), "lb3".to_owned()],
        ));
        let mut node = ProblemSet::default();
        node.add(found);

        let mut problems: Vec<_> = cluster.problems(None).collect();
        problems.extend(node.problems(Some("lb3")));
        arrange(&snapshot, "lb1", &mut problems);
        problems.retain(|problem| !problem.consequence);
        codes(&problems).join(" ")
    };

    let behind = catalogue::revision_behind("not allowed".to_owned());
    assert_eq!(causes_beside_drift(behind), "config_behind");
    assert!(causes_beside_drift(catalogue::reload_rejected()).contains("config_drift"));
}

#[test]
fn tie_breaker_that_is_silent_for_both_directors_is_one_problem() {
    let snapshot = TestCluster::with_holder(LB2).snapshot();
    let address = [10, 0, 0, 1].into();
    let defect = tie_breaker::Defect::Silent;
    let silent = |node| (node, catalogue::tie_breaker_defect(address, defect));

    let causes = listed_causes(&snapshot, vec![silent("lb1"), silent("lb2")]);
    assert_eq!(causes.len(), 1, "{causes:?}");
    assert!(causes[0].starts_with("lb1: the tie-breaker"));

    let causes = listed_causes(&snapshot, vec![silent("lb2")]);
    assert!(causes[0].starts_with("lb2: the tie-breaker"));
}

/// The snapshot of a node whose connections all fail with `cause`.
fn cut_off(cause: &FailureCause) -> Snapshot {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.fail(LB2, cause.clone());
    cluster.fail(LB3, cause.clone());
    cluster.snapshot()
}

#[test]
fn local_firewall_does_not_hide_an_interface_that_is_down() {
    let snapshot = cut_off(&FailureCause::BlockedLocally);
    let down = catalogue::secondary_interface_down("eth2".to_owned());

    let causes = listed_causes(&snapshot, vec![("lb1", down)]);
    assert_eq!(causes.len(), 2, "{causes:?}");
    assert!(causes[1].contains("eth2"), "{causes:?}");
}

#[test]
fn fault_of_the_local_node_is_one_problem_and_needs_no_recovery() {
    for (cause, phrase) in [
        (FailureCause::BlockedLocally, "local firewall"),
        (FailureCause::OneWay, "local firewall"),
        (FailureCause::SmallMtu { required: 1228 }, "MTU"),
    ] {
        let causes = listed_causes(&cut_off(&cause), Vec::new());
        assert_eq!(causes.len(), 1, "{causes:?}");
        assert!(causes[0].starts_with("lb1: ") && causes[0].contains(phrase));
        assert!(!causes[0].contains("recover"), "{causes:?}");
    }

    let stopped = listed_causes(&cut_off(&FailureCause::PortClosed), Vec::new());
    assert_eq!(stopped.len(), 3, "{stopped:?}");
}

#[test]
fn outage_stays_listed_beside_its_causes() {
    let mut cluster = TestCluster::without_holder();
    for node in [LB1, LB2, LB3] {
        cluster.apply(&Command::Drain {
            node,
            drained: true,
        });
    }

    let causes = listed_causes(&cluster.snapshot(), Vec::new());
    assert!(causes[0].contains("no holder"), "{causes:?}");
}

#[test]
fn tokens_ahead_is_a_warning_only_if_the_clocks_differ() {
    let snapshot = TestCluster::with_holder(LB2).snapshot();
    let severity = |nodes: &[&str]| {
        let mut report = ProblemSet::default();
        report.add(catalogue::tokens_ahead(Duration::ZERO));
        let reports = nodes.iter().flat_map(|node| report.problems(Some(node)));

        let mut problems = reports.collect();
        arrange(&snapshot, "lb1", &mut problems);
        problems[0].severity
    };

    assert_eq!(severity(&["lb1", "lb2", "lb3"]), Severity::Info);
    assert_eq!(severity(&["lb1", "lb3"]), Severity::Warning);
}

#[test]
fn first_migrated_director_does_not_rule_out_keepalived() {
    let mut snapshot = TestCluster::with_holder(LB1).snapshot();
    Arc::make_mut(&mut snapshot.config).uses_keepalived_conf = true;
    snapshot.voters = [LB1].into();
    for (node, member) in &mut Arc::make_mut(&mut snapshot.state).members {
        if *node != LB1 {
            member.role = Role::Witness;
        }
    }

    let problems = diagnose(&snapshot);
    assert_eq!(codes(&problems), ["no_standby"]);
    assert!(problems[0].message.starts_with("only keepalived"));
}

#[test]
fn node_whose_credentials_all_members_refuse_must_join_again() {
    let refusal = FailureCause::OwnKeyRefused("refused".to_owned());
    for cause in [FailureCause::OtherCa, refusal] {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.fail(LB2, cause.clone());
        cluster.fail(LB3, cause);

        let causes = listed_causes(&cluster.snapshot(), Vec::new());
        assert!(causes[0].contains("no longer accept its"), "{causes:?}");
        assert!(
            causes[0].contains("If this node was restored"),
            "{causes:?}"
        );
    }
}

#[test]
fn member_with_another_ca_is_not_blamed_even_if_a_third_node_agrees() {
    let mut cluster = TestCluster::with_holder(LB1);
    cluster.fail(LB2, FailureCause::OtherCa);
    let causes = listed_causes(&cluster.snapshot(), Vec::new()).concat();
    assert!(causes.contains("One of them has missed"), "{causes}");

    let report = catalogue::node_unreachable("lb2", &failure(FailureCause::OtherCa), false);
    let causes = listed_causes(&cluster.snapshot(), vec![("lb3", report)]).concat();
    assert!(causes.contains("One of them has missed"), "{causes}");
}

#[test]
fn both_sides_of_a_missed_join_name_the_repair_instead_of_the_firewall() {
    for cause in [FailureCause::NotMember, FailureCause::OtherMember] {
        let mut cluster = TestCluster::tie_breaker_pair();
        cluster.fail(LB2, cause);
        let mut snapshot = cluster.snapshot();
        Arc::get_mut(&mut snapshot.failover).unwrap().tie_breaker = Some(tie_breaker::Status {
            stage: tie_breaker::Stage::Waiting,
            is_answering: true,
            has_failed: false,
            is_peer_active: true,
            is_peer_serving: true,
            has_peer_beacon: true,
            last_rehearsal: None,
        });

        let causes = listed_causes(&snapshot, Vec::new()).concat();
        assert!(causes.contains("must join again"), "{causes}");
        assert!(causes.contains("run `hamesh join`"), "{causes}");
        assert!(!causes.contains("UDP"), "{causes}");
    }
}

#[test]
fn missing_listen_address_is_reported_while_the_connections_still_count_as_up() {
    let mut snapshot = TestCluster::with_holder(LB2).snapshot();
    Arc::make_mut(&mut snapshot.config).node.address = ([192, 0, 2, 77], 7112).into();
    assert_eq!(codes(&diagnose(&snapshot)), ["listen_address_missing"]);
}

#[test]
fn lease_port_of_a_rejoining_node_is_not_reported_as_blocked() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.block_lease_port(LB3);

    let mut snapshot = cluster.snapshot();
    snapshot.participants.nodes.remove(&LB3);
    assert_eq!(codes(&diagnose(&snapshot)), ["too_few_voters"]);

    let mut snapshot = cluster.snapshot();
    snapshot.log_fault = Some(hamesh_state::LogFault::Reverted);
    assert_eq!(codes(&diagnose(&snapshot)), ["rejoining"]);
}

#[test]
fn joining_member_is_not_reported_as_another_version() {
    let mut cluster = TestCluster::with_holder(LB2);
    cluster.fail(LB3, FailureCause::OtherVersion(String::new()));
    let mut snapshot = cluster.snapshot();
    assert!(listed_causes(&snapshot, Vec::new())[0].contains("another version"));

    let state = Arc::make_mut(&mut snapshot.state);
    state.members.get_mut(&LB3).unwrap().incarnation = 0;
    assert!(listed_causes(&snapshot, Vec::new())[0].contains("nothing listens"));
}
