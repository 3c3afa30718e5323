//! Drives the managers of several directors with a simulated clock and scripted outcomes.

mod properties;
mod site;

use super::barrier::SILENCE_LIMIT;
use super::command::{ErrorClass, Outcome};
use super::resource::{FAILURE_TIMEOUT, SECOND_CHANCE_DELAY};
use hamesh_model::resource::Phase;
use hamesh_model::resource_status::{ResourceProblem, ResourceState};
use site::{Site, WEB, vip};
use std::assert_matches;
use std::time::Duration;

const NOTHING: [&str; 0] = [];
const LB1: usize = 0;
const LB2: usize = 1;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn hard_error() -> Outcome {
    Outcome::Error(ErrorClass::Hard, "not installed".to_owned())
}

fn start_by_hand(site: &mut Site, node: usize, name: &str) {
    site.nodes[node].active.insert(name.to_owned());
}

fn has_stop(commands: &[String]) -> bool {
    commands.iter().any(|command| command.contains("stop"))
}

mod holder {
    use super::*;

    #[test]
    fn resources_start_in_order_and_stop_in_reverse() {
        let mut site = Site::serving(1, &["fs", "db"]);
        assert_eq!(site.run_with_checks(10), ["lb1 check fs", "lb1 check db"]);

        site.release(WEB);
        assert_eq!(site.run(100), ["lb1 stop db", "lb1 stop fs"]);

        site.grant(WEB, LB1);
        assert_eq!(site.run(0), ["lb1 start fs", "lb1 start db"]);
    }

    #[test]
    fn resources_stop_at_the_end_of_the_lease_without_a_report() {
        let mut site = Site::serving(1, &["db"]);
        site.stop_renewing(LB1, seconds(1));
        assert_eq!(site.run(1), ["lb1 stop db"]);

        site.nodes[LB1].has_stopped_renewing = false;
        assert_eq!(site.run(0), ["lb1 start db"], "the lease was renewed");
    }

    #[test]
    fn new_supervisor_keeps_the_resources_of_a_resumed_lease() {
        let mut site = Site::serving(2, &["fs", "db"]);
        site.crash(LB1, "db");
        site.restart_supervisor(LB1);
        assert_eq!(site.run(5), NOTHING);

        site.report_roles(LB1);
        assert_eq!(site.run(0), ["lb1 start db"]);
    }

    #[test]
    fn supervisor_that_never_had_a_daemon_stops_nothing() {
        let mut site = Site::serving(1, &["db"]);
        site.restart_supervisor(LB1);
        site.nodes[LB1].manager.stop();
        assert_eq!(site.run_with_checks(100), NOTHING);
        assert!(site.nodes[LB1].manager.has_finished_stops());
    }

    #[test]
    fn release_kills_a_start_and_stops_its_resource() {
        let mut site = Site::serving(1, &["db"]);
        site.nodes[LB1].durations.insert("start db", seconds(4));
        site.grant(WEB, LB1);
        assert_eq!(site.run(1), ["lb1 stop db", "lb1 start db"]);

        site.release(WEB);
        assert_eq!(site.run(0), ["lb1 stop db"]);
    }

    #[test]
    fn new_token_restarts_the_resources_even_after_a_restart_of_hamesh() {
        let mut site = Site::serving(1, &["db"]);
        site.report_roles(LB1);
        assert_eq!(site.run(0), NOTHING);

        site.restart_supervisor(LB1);
        site.grant(WEB, LB1);
        assert_eq!(site.run(0), ["lb1 stop db", "lb1 start db"]);
    }

    #[test]
    fn unit_supplies_the_timeouts_that_the_operator_has_not_set() {
        let config = vip(WEB, 1, &["fs", "db"]).replacen(", timeout = '5s'", "", 1);
        let mut site = Site::new(1, &config);
        assert_eq!(site.status(LB1).stop_limit, seconds(30 + 5));

        site.nodes[LB1].description.stop_timeout = Some(seconds(120));
        site.report_roles(LB1);
        site.run(0);
        assert_eq!(site.status(LB1).stop_limit, seconds(120 + 5));
    }
}

mod standby {
    use super::*;

    #[test]
    fn copies_are_stopped_in_reverse_order_and_reported() {
        let mut site = Site::serving(2, &["fs", "db"]);
        site.run(25);
        start_by_hand(&mut site, LB2, "fs");
        start_by_hand(&mut site, LB2, "db");

        assert_eq!(site.run(10), ["lb2 stop db", "lb2 stop fs"]);
        assert_ne!(site.problems(LB2), NOTHING);
        assert!(!site.is_last_resort(LB2));
    }

    #[test]
    fn copy_that_is_still_starting_is_stopped() {
        let mut site = Site::serving(2, &["db"]);
        let starting = Outcome::Changing("activating".to_owned());
        site.nodes[LB2].failing.insert("check db".into(), starting);
        assert_eq!(site.run(10), ["lb2 stop db"]);
    }

    #[test]
    fn copy_is_stopped_only_once_the_role_is_known() {
        let mut site = Site::new(1, &vip(WEB, 1, &["fs", "db"]));
        start_by_hand(&mut site, LB1, "fs");
        assert_eq!(site.run_with_checks(100), NOTHING);

        site.report_roles(LB1);
        assert_eq!(site.run(0), ["lb1 stop fs"]);
        assert_eq!(site.problems(LB1), NOTHING);
    }

    #[test]
    fn copy_that_cannot_be_stopped_is_critical() {
        let mut site = Site::serving(2, &["db"]);
        start_by_hand(&mut site, LB2, "db");
        site.break_command(LB2, "stop db");
        site.run(10);
        assert_eq!(site.problems(LB2), ["cannot stop resource db"]);
    }

    #[test]
    fn check_error_stops_nothing_and_makes_the_node_a_last_resort() {
        let mut site = Site::serving(2, &["eip"]);
        site.break_command(LB2, "check eip");
        assert_eq!(site.run(100), NOTHING);
        assert_eq!(site.problems(LB2), ["cannot check resource eip"]);
        assert!(site.is_last_resort(LB2));

        site.nodes[LB2].failing.clear();
        site.run(10);
        assert_eq!(site.problems(LB2), NOTHING);
        assert!(!site.is_last_resort(LB2));
    }

    #[test]
    fn files_on_an_unmounted_file_system_do_not_lower_the_priority() {
        let mut site = Site::serving(2, &["fs", "db"]);
        let failing = &mut site.nodes[LB2].failing;
        failing.insert("check db".into(), hard_error());
        site.run(10);
        assert!(!site.is_last_resort(LB2));
    }

    #[test]
    fn enabled_unit_is_reported() {
        let mut site = Site::serving(2, &["db"]);
        site.nodes[LB2].description.is_enabled = true;
        site.run(10);

        let expected = ResourceProblem::UnitEnabled("db".to_owned());
        assert_eq!(site.status(LB2).problems, [expected]);
    }
}

mod sharing {
    use super::*;

    /// lb1 holds the instances `a` and `b`, which both need `fs`.
    fn site() -> Site {
        let config = vip("a", 1, &["fs", "app"]) + &vip("b", 2, &["fs"]);
        let mut site = Site::new(2, &config);
        site.report_roles(LB1);
        site.report_roles(LB2);
        site.grant("a", LB1);
        site.grant("b", LB1);
        site.run(1);
        site
    }

    #[test]
    fn resource_keeps_running_until_no_group_uses_it() {
        let mut site = site();
        site.grant("a", LB2);
        let moved = ["lb1 stop app", "lb2 start fs", "lb2 start app"];
        assert_eq!(site.run(100), moved);

        let statuses = site.nodes[LB1].manager.statuses(site.now);
        assert_eq!(statuses["a"].resources[0].state, ResourceState::Shared);

        site.grant("b", LB2);
        assert_eq!(site.run(100), ["lb1 stop fs"]);
    }

    #[test]
    fn groups_that_move_together_keep_the_order_of_both() {
        let mut site = site();
        site.nodes[LB1].default_duration = seconds(2);
        site.grant("a", LB2);
        site.grant("b", LB2);

        assert_eq!(site.run(3), ["lb1 stop app", "lb1 stop fs"]);
        site.run(100);
        assert!(site.nodes[LB1].active.is_empty());
        assert_eq!(site.nodes[LB2].active.len(), 2);
    }

    #[test]
    fn repair_restarts_the_later_resources_of_each_group() {
        for has_pause in [false, true] {
            let mut site = site();
            site.nodes[LB1].default_duration = seconds(has_pause.into());
            site.crash(LB1, "fs");

            // Each group starts the shared resource, so that command may be repeated.
            let mut commands = site.run(30);
            commands.retain(|command| command != "lb1 start fs");
            commands.dedup();
            assert_eq!(commands, ["lb1 stop app", "lb1 stop fs", "lb1 start app"]);
            assert_eq!(site.nodes[LB1].active.len(), 2);
        }
    }

    #[test]
    fn wait_includes_the_stop_timeouts_of_each_group() {
        let site = site();
        let statuses = site.nodes[LB2].manager.statuses(site.now);
        assert_eq!(statuses["b"].stop_limit, 3 * site::TIMEOUT);
    }

    #[test]
    fn new_supervisor_stops_nothing_that_an_undecided_group_may_use() {
        let mut site = site();
        site.restart_supervisor(LB1);
        site.release("a");
        assert_eq!(site.run(0), ["lb1 stop app"]);

        site.report_roles(LB1);
        assert_eq!(site.run(100), NOTHING);
    }
}

mod moves {
    use super::*;

    /// lb1 has just lost the VIP to lb2 by a fault, and its stop takes 4 s.
    fn during_slow_stop() -> Site {
        let mut site = Site::serving(2, &["db"]);
        site.nodes[LB1].durations.insert("stop db", seconds(4));
        site.grant(WEB, LB2);
        site
    }

    #[test]
    fn new_holder_waits_for_the_former_one() {
        let mut site = during_slow_stop();
        assert_eq!(site.run(3), ["lb1 stop db"]);
        let waiting = ResourceProblem::Waiting("lb1".to_owned());
        assert_eq!(site.status(LB2).problems, [waiting]);

        assert_eq!(site.run(2), ["lb2 start db"]);
        assert_eq!(site.problems(LB2), NOTHING);
    }

    #[test]
    fn wait_outlasts_a_restart_of_either_node() {
        for node in [LB1, LB2] {
            let mut site = during_slow_stop();
            site.restart_daemon(LB1, seconds(2));
            site.run(0);

            site.restart_supervisor(node);
            site.report_roles(node);
            assert!(!site.run(3).contains(&"lb2 start db".to_owned()));
            assert_eq!(site.run(2), ["lb2 start db"]);
        }
    }

    #[test]
    fn unreachable_former_holder_delays_the_start_only_briefly() {
        let mut site = during_slow_stop();
        site.restart_daemon(LB1, seconds(1000));

        let commands = site.run(SILENCE_LIMIT.as_secs());
        assert_eq!(commands, ["lb1 stop db", "lb2 start db"]);
        assert_eq!(site.problems(LB2), NOTHING);
    }

    #[test]
    fn start_after_the_stop_timeouts_is_critical_until_the_copy_has_stopped() {
        let mut site = Site::serving(2, &["fs", "db"]);
        site.break_command(LB1, "stop db");
        site.grant(WEB, LB2);
        assert_eq!(site.run(9), ["lb1 stop db"; 4]);

        assert_eq!(site.run(1), ["lb2 start fs", "lb2 start db"]);
        let duplicated = ResourceProblem::Duplicated("lb1".to_owned());
        assert_eq!(site.status(LB2).problems, [duplicated]);

        site.nodes[LB1].failing.clear();
        assert_eq!(site.run(10), ["lb1 stop db", "lb1 stop fs"]);
        assert_eq!(site.problems(LB2), NOTHING);
    }

    #[test]
    fn former_holder_that_returns_while_it_is_stopping_is_critical() {
        let mut site = during_slow_stop();
        site.nodes[LB1].durations.insert("stop db", seconds(100));
        site.restart_daemon(LB1, seconds(70));
        site.run(72);

        let stopping = ResourceProblem::Stopping("db".to_owned());
        assert_eq!(site.status(LB1).problems, [stopping]);
        let duplicated = ResourceProblem::Duplicated("lb1".to_owned());
        assert_eq!(site.status(LB2).problems, [duplicated]);

        site.run(30);
        assert_eq!(site.problems(LB2), NOTHING);
    }

    #[test]
    fn failed_stop_abandons_the_move_of_an_operator() {
        let mut site = Site::serving(2, &["fs", "db", "app"]);
        site.break_command(LB1, "stop db");

        let failure = site.move_to(LB2).unwrap_err();
        assert_eq!(
            failure.to_string(),
            "resource db: stop failed: exit status: 1"
        );
        let commands = ["lb1 stop app", "lb1 stop db", "lb1 start app"];
        assert_eq!(site.run(100), commands);
        assert!(!site.is_last_resort(LB1));
    }

    #[test]
    fn phases_show_when_a_move_is_complete() {
        let mut site = Site::serving(2, &["fs", "db"]);
        site.nodes[LB2].default_duration = seconds(1);
        assert_eq!(site.phase(LB2), Phase::Standby);

        site.nodes[LB1].manager.pause(&[WEB.to_owned()]);
        site.run(0);
        assert_eq!(site.phase(LB1), Phase::HandingOver);

        site.hand_over(LB2);
        site.run(1);
        assert_eq!(site.phase(LB2), Phase::Starting);
        site.run(1);
        assert_eq!(site.phase(LB2), Phase::Running);
    }

    #[test]
    fn returning_vip_adopts_a_resource_that_cannot_be_stopped() {
        let mut site = Site::serving(1, &["db", "app"]);
        site.break_command(LB1, "stop db");
        site.release(WEB);
        site.run(0);

        site.grant(WEB, LB1);
        assert_eq!(site.run(100), ["lb1 start app"]);
    }
}

mod repairs {
    use super::*;

    const RESTART: [&str; 4] = [
        "lb1 stop app",
        "lb1 stop db",
        "lb1 start db",
        "lb1 start app",
    ];

    #[test]
    fn failed_resource_is_stopped_and_started_with_the_later_ones() {
        let mut site = Site::serving(2, &["fs", "db", "app"]);
        site.crash(LB1, "db");
        assert_eq!(site.run(10), RESTART);

        site.run(FAILURE_TIMEOUT.as_secs() - 1);
        assert_eq!(site.problems(LB1), ["resource db has failed recently"]);
        site.run(1);
        assert_eq!(site.problems(LB1), NOTHING);
    }

    #[test]
    fn passed_checks_do_not_reset_the_count() {
        let mut site = Site::serving(2, &["db"]);
        for _ in 0..3 {
            assert!(!site.is_last_resort(LB1));
            site.crash(LB1, "db");
            site.run(100);
        }
        assert!(site.is_last_resort(LB1));

        site.grant(WEB, LB2);
        site.run(100);
        assert_eq!(site.problems(LB1), ["resource db keeps failing"]);

        site.reload(&vip(WEB, 1, &["db"]));
        assert!(!site.is_last_resort(LB1));
    }

    #[test]
    fn restarts_by_systemd_count_and_restart_the_later_resources() {
        let mut site = Site::serving(2, &["db"]);
        site.run(10);
        for _ in 0..3 {
            site.nodes[LB1].description.restart_count += 5;
            assert_eq!(site.run(10), NOTHING);
        }
        assert!(site.is_last_resort(LB1));

        let mut site = Site::serving(2, &["db", "app"]);
        site.run(10);
        site.nodes[LB1].description.restart_count += 1;
        assert_eq!(site.run(10), ["lb1 stop app", "lb1 start app"]);
    }

    #[test]
    fn check_error_of_the_holder_alone_is_a_failure() {
        for directors in [1, 2] {
            let mut site = Site::serving(directors, &["fs", "db", "app"]);
            site.break_command(LB1, "check db");
            assert_eq!(site.run(10), RESTART);
        }
    }

    #[test]
    fn standby_without_the_agent_does_not_prevent_a_repair() {
        let mut site = Site::serving(2, &["db", "app"]);
        site.break_command(LB1, "check db");
        let failing = &mut site.nodes[LB2].failing;
        failing.insert("check db".into(), hard_error());
        assert_eq!(site.run(10), RESTART);
    }

    #[test]
    fn failed_start_is_followed_by_a_stop_and_finally_yields() {
        let mut site = Site::serving(2, &["db"]);
        site.break_command(LB2, "start db");
        site.hand_over(LB2);

        let commands = site.run(0);
        assert_eq!(commands, ["lb1 stop db", "lb2 start db", "lb2 stop db"]);
        site.run(2);
        assert!(!site.is_last_resort(LB2));
        site.run(1);
        assert!(site.is_last_resort(LB2));
    }

    #[test]
    fn node_that_has_failed_earlier_is_preferred_to_one_that_is_failing() {
        let mut site = Site::serving(2, &["db"]);
        for _ in 0..3 {
            site.crash(LB1, "db");
            site.run(10);
        }
        assert_eq!(site.status(LB1).priority_limit, Some(0));

        site.break_command(LB2, "start db");
        site.grant(WEB, LB2);
        site.advance(2 * SECOND_CHANCE_DELAY);
        assert_eq!(site.status(LB1).priority_limit, Some(1));
        assert_eq!(site.status(LB2).priority_limit, Some(0));
    }

    #[test]
    fn hard_error_yields_without_waiting_for_the_threshold() {
        let mut site = Site::serving(2, &["db"]);
        let failing = &mut site.nodes[LB2].failing;
        failing.insert("start db".into(), hard_error());
        site.hand_over(LB2);
        site.run(1);
        assert!(site.is_last_resort(LB2));
    }

    #[test]
    fn start_that_fails_by_a_shared_error_is_critical_but_keeps_the_vip() {
        let mut site = Site::serving(3, &["eip"]);
        site.hand_over(LB2);
        site.is_throttled = true;
        site.run(100);

        let status = site.status(LB2);
        assert!(!site.is_last_resort(LB2));
        assert_matches!(status.problems[..], [ResourceProblem::Down(_)]);

        site.is_throttled = false;
        assert_eq!(site.run(30), ["lb2 start eip"]);
    }

    /// Tries every sequence of throttled calls that is too short to resemble a local fault.
    #[test]
    fn partial_throttling_stops_nothing() {
        const CALLS: u32 = 8;

        for pattern in 0..1 << CALLS {
            let mut site = Site::serving(2, &["eip"]);
            let is_throttled = |call| pattern & (1 << call) != 0;
            site.throttled_checks = (0..CALLS).map(is_throttled).collect();

            assert!(!has_stop(&site.run(100)), "{pattern:b}");
            assert_eq!(site.problems(LB1), NOTHING);
        }
    }

    #[test]
    fn dead_resource_is_started_although_the_check_of_the_standby_fails_too() {
        let mut site = Site::serving(2, &["db"]);
        site.break_command(LB1, "check db");
        site.break_command(LB2, "check db");
        site.crash(LB1, "db");

        assert_eq!(site.run(30), ["lb1 start db"]);
        assert!(site.nodes[LB1].active.contains("db"));
    }

    #[test]
    fn shared_error_stays_shared_when_the_standby_stops() {
        let mut site = Site::serving(2, &["eip"]);
        site.is_throttled = true;
        site.run(15);

        site.restart_daemon(LB2, seconds(1000));
        assert!(!has_stop(&site.run(500)));
    }

    #[test]
    fn stop_that_fails_on_a_dead_resource_does_not_prevent_its_start() {
        let mut site = Site::serving(2, &["db"]);
        site.break_command(LB1, "stop db");
        site.crash(LB1, "db");
        assert_eq!(site.run(12), ["lb1 stop db", "lb1 start db"]);
    }

    #[test]
    fn inconclusive_check_is_reported_and_changes_nothing() {
        let mut site = Site::serving(2, &["eip"]);
        let no_answer = Outcome::Inconclusive("no answer".to_owned());
        site.nodes[LB1]
            .failing
            .insert("check eip".into(), no_answer);

        assert_eq!(site.run(100), NOTHING);
        assert_eq!(site.problems(LB1), ["cannot check resource eip"]);
    }
}

mod yielding {
    use super::*;

    /// The starts on lb1 fail, and lb2 has held the VIP for a long time.
    fn site() -> Site {
        let mut site = Site::serving(2, &["db"]);
        site.break_command(LB1, "start db");
        site.crash(LB1, "db");
        site.run(20);

        site.grant(WEB, LB2);
        site.advance(10 * FAILURE_TIMEOUT);
        site
    }

    #[test]
    fn time_alone_is_no_repair() {
        let site = site();
        assert!(site.is_last_resort(LB1));
        assert_eq!(site.problems(LB1), ["resource db keeps failing"]);
        assert_matches!(site.phase(LB1), Phase::Failing(_));
    }

    #[test]
    fn move_by_an_operator_ends_it() {
        let mut site = site();
        site.nodes[LB1].manager.clear_failures(&[WEB.to_owned()]);
        assert!(!site.is_last_resort(LB1));
    }

    #[test]
    fn successful_start_ends_it() {
        let mut site = site();
        site.grant(WEB, LB1);
        site.run(100);
        assert!(site.is_last_resort(LB1));

        site.nodes[LB1].failing.clear();
        site.run(30);
        assert!(!site.is_last_resort(LB1));
    }

    #[test]
    fn crashes_expire_only_where_the_resource_runs() {
        for (holder, is_last_resort) in [(LB1, false), (LB2, true)] {
            let mut site = Site::serving(2, &["db"]);
            for _ in 0..3 {
                site.crash(LB1, "db");
                site.run(10);
            }

            site.grant(WEB, holder);
            site.advance(FAILURE_TIMEOUT);
            assert_eq!(site.is_last_resort(LB1), is_last_resort);
        }
    }
}

mod jobs {
    use super::*;

    /// The unit on lb1 is activating. Its stop and its start may take 5 s each, and it is checked
    /// every second.
    fn site(has_job: bool) -> Site {
        let mut site = Site::serving(2, &["db"]);
        site.reload(&vip(WEB, 1, &["db"]).replace("timeout", "interval = '1s', timeout"));
        site.run(10);

        let activating = Outcome::Changing("activating".to_owned());
        let node = &mut site.nodes[LB1];
        node.failing.insert("check db".into(), activating);
        node.description.has_job = has_job;
        site
    }

    #[test]
    fn restart_by_an_operator_is_no_failure() {
        let mut site = site(true);
        let activating = site.nodes[LB1].failing.clone();
        for _ in 0..3 {
            assert_eq!(site.run(9), NOTHING);
            site.nodes[LB1].failing.clear();
            assert_eq!(site.run(1), NOTHING);
            site.nodes[LB1].failing.clone_from(&activating);
        }
        assert_eq!(site.problems(LB1), NOTHING);
    }

    #[test]
    fn job_fails_after_the_timeouts() {
        assert!(has_stop(&site(true).run(11)));
    }

    #[test]
    fn crash_is_not_waited_for() {
        assert!(has_stop(&site(false).run(1)));

        let mut restarted = site(true);
        restarted.nodes[LB1].description.restart_count += 1;
        assert!(has_stop(&restarted.run(1)));
    }
}

mod extended_timeouts {
    use super::*;

    /// The unit's own timeouts, with their margin.
    const LIMIT: Duration = Duration::from_secs(9);

    /// Two directors, of which the first runs `fs`, and `db` without an explicit `timeout`.
    fn site() -> Site {
        let mut site = Site::serving(2, &["fs", "db"]);
        site.reload(&vip(WEB, 1, &["fs", "db"]).replace("'db', timeout = '5s'", "'db'"));
        for node in &mut site.nodes {
            node.description.start_timeout = Some(LIMIT);
            node.description.stop_timeout = Some(LIMIT);
        }
        site.run(10);
        site
    }

    /// Makes `command` time out on `node` while systemd is still at work.
    fn extend(site: &mut Site, node: usize, command: &'static str) {
        let node = &mut site.nodes[node];
        let changing = Outcome::Changing("timed out".to_owned());
        node.failing.insert(command.to_owned(), changing);
        node.durations.insert(command, LIMIT);
        node.description.has_job = true;
        node.description.has_timed_job = true;
    }

    fn has_start(commands: &[String]) -> bool {
        commands.iter().any(|command| command.contains("start"))
    }

    #[test]
    fn extended_stop_delays_the_new_holder_until_all_resources_have_stopped() {
        let mut site = site();
        extend(&mut site, LB1, "stop db");
        site.nodes[LB1].durations.insert("stop fs", seconds(4));
        site.grant(WEB, LB2);

        assert!(!has_start(&site.run(60)));
        let extended = ResourceProblem::ExtendedStop("db".to_owned());
        assert_eq!(site.status(LB1).problems, [extended]);
        let waiting = ResourceProblem::Waiting("lb1".to_owned());
        assert_eq!(site.status(LB2).problems, [waiting]);

        // The stop of `db` ends at 63 s, and that of `fs` at 67 s.
        site.nodes[LB1].failing.clear();
        assert_eq!(site.run(6), ["lb1 stop fs"]);
        assert_eq!(site.run(2), ["lb2 start fs", "lb2 start db"]);
        assert_eq!(site.problems(LB1), NOTHING);
    }

    #[test]
    fn extended_stop_keeps_a_move_waiting() {
        let mut site = site();
        extend(&mut site, LB1, "stop db");
        let pauses = site.nodes[LB1].manager.pause(&[WEB.to_owned()]);

        site.run(60);
        assert_eq!(site.nodes[LB1].manager.pause_result(&pauses), None);
        assert!(site.status(LB1).may_extend_stop);

        site.nodes[LB1].failing.clear();
        site.run(LIMIT.as_secs());
        assert_eq!(site.nodes[LB1].manager.pause_result(&pauses), Some(Ok(())));
    }

    #[test]
    fn unreachable_former_holder_extends_no_further() {
        let mut site = site();
        extend(&mut site, LB1, "stop db");
        site.grant(WEB, LB2);
        assert!(!has_start(&site.run(60)));

        site.restart_daemon(LB1, seconds(1000));
        assert!(has_start(&site.run(SILENCE_LIMIT.as_secs())));
    }

    #[test]
    fn explicit_timeout_is_not_extended() {
        let mut site = Site::serving(2, &["db"]);
        extend(&mut site, LB1, "stop db");
        site.grant(WEB, LB2);

        assert!(has_start(&site.run(6)));
        site.run(4);
        assert!(site.nodes[LB1].manager.has_failed_stop());
    }

    #[test]
    fn stop_without_a_timed_job_is_not_extended() {
        let mut site = site();
        extend(&mut site, LB1, "stop db");
        site.nodes[LB1].description.has_timed_job = false;
        site.grant(WEB, LB2);

        let stop_limit = site.status(LB2).stop_limit;
        assert!(has_start(&site.run(stop_limit.as_secs())));
    }

    #[test]
    fn extended_start_is_no_failure() {
        let mut site = site();
        extend(&mut site, LB2, "start db");
        site.grant(WEB, LB2);
        site.run(1);

        assert!(!has_stop(&site.run(60)));
        assert_eq!(site.phase(LB2), Phase::Starting);
        let extended = ResourceProblem::ExtendedStart("db".to_owned());
        assert_eq!(site.status(LB2).problems, [extended]);

        site.nodes[LB2].failing.clear();
        start_by_hand(&mut site, LB2, "db");
        site.run(LIMIT.as_secs());
        assert_eq!(site.phase(LB2), Phase::Running);
        assert_eq!(site.problems(LB2), NOTHING);
    }

    #[test]
    fn extended_restart_by_an_operator_is_no_failure() {
        let mut site = site();
        extend(&mut site, LB1, "check db");
        assert_eq!(site.run(100), NOTHING);
    }
}

mod reloads {
    use super::*;

    #[test]
    fn restart_begins_at_the_first_changed_resource() {
        let mut site = Site::serving(1, &["fs", "db", "app"]);
        site.reload(&vip(WEB, 1, &["fs", "db2", "app"]));
        let stops = ["lb1 stop app", "lb1 stop db"];
        let starts = ["lb1 start db2", "lb1 start app"];
        assert_eq!(site.run(0), [stops, starts].concat());

        site.reload(&vip(WEB, 1, &[]));
        assert_eq!(site.run(0), ["lb1 stop app", "lb1 stop db2", "lb1 stop fs"]);
        assert!(!site.nodes[LB1].manager.is_in_use());
    }

    #[test]
    fn removed_resource_is_stopped_until_that_succeeds() {
        let mut site = Site::serving(1, &["fs", "db", "app"]);
        site.break_command(LB1, "stop db");
        site.reload(&vip(WEB, 1, &["app"]));
        assert_eq!(
            site.run(0),
            ["lb1 stop app", "lb1 stop db", "lb1 start app"]
        );
        assert!(site.nodes[LB1].manager.has_finished_stops());

        assert_eq!(site.run(7), ["lb1 stop db"; 3]);
        assert_ne!(site.problems(LB1), NOTHING);
        assert!(!site.is_last_resort(LB1));

        site.nodes[LB1].failing.clear();
        assert_eq!(site.run(30), ["lb1 stop db", "lb1 stop fs"]);
        assert_eq!(site.status(LB1).resources.len(), 1);
    }

    #[test]
    fn failed_stop_of_a_changed_resource_is_reported_until_the_next_reload() {
        let mut site = Site::serving(1, &["db"]);
        site.break_command(LB1, "stop db");
        let changed = vip(WEB, 1, &["db2"]).replace("unit =", "name = 'db', unit =");
        site.reload(&changed);
        site.run(1000);
        assert_eq!(site.problems(LB1), ["cannot stop resource db"]);

        site.reload(&changed);
        assert_eq!(site.problems(LB1), NOTHING);
    }

    #[test]
    fn removed_resource_that_never_ran_is_forgotten() {
        let mut site = Site::serving(1, &["db"]);
        for command in ["check typo", "start typo", "stop typo"] {
            site.break_command(LB1, command);
        }
        site.reload(&vip(WEB, 1, &["db", "typo"]));
        site.run(5);
        assert!(site.status(LB1).repeated_failure().is_some());

        site.reload(&vip(WEB, 1, &["db"]));
        site.run(0);
        assert_eq!(site.problems(LB1), NOTHING);
        assert!(!site.is_last_resort(LB1));
    }
}
