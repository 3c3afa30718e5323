//! Samples this node's problems, publishes them to the peers, and records when they begin and end.
//!
//! [`run`] takes the samples. [`ProblemTracker`] turns the differences between them into events for
//! the history, and [`LagTracker`] selects the members that are reported as lagging.

use super::catalogue::{Occurrence, ProblemId, ProblemSet, Recording};
use super::diagnosis::cluster::check_clients;
use super::ending::Ending;
use super::evidence::{find_last_packet, sample_evidence};
use super::own_leases::sample_leases;
use super::snapshot::Snapshot;
use crate::status::collector::StatusCollector;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::pace::tolerated_gap;
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::timer::Timer;
use hamesh_model::text::summarize_names;
use hamesh_node::cluster::facts::{GroupTokens, INHERITED, LAGGING, SESSION};
use hamesh_node::cluster::handle::ClusterHandle;
use hamesh_node::cluster::history::{EventCode, InterruptionTracker, NewEvent, OutageTracker};
use hamesh_node::failover::Failover;
use hamesh_node::problem::{Problem, ProblemTrait, Severity};
use hamesh_state::command::{NodeId, SessionId};
use jiff::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The usual time between two samples. A sample that is due waits until the lease thread wakes for
/// another reason. A fault that changes a candidacy triggers a sample at once.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(900);
/// The longest time between two samples. The monitor then wakes the lease thread.
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two samples.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// How long a problem must last to become an event. Brief ones are normal during an election.
const CONFIRMATION_TIME: Duration = Duration::from_secs(1);
/// Replaces [`CONFIRMATION_TIME`] for a joining node, which is a member before its daemon starts.
const FIRST_START_TIME: Duration = Duration::from_secs(30);
/// Replaces [`CONFIRMATION_TIME`] for the steps of a takeover and of a reunion. The events of the
/// VIPs describe those that complete.
const TAKEOVER_TIME: Duration = Duration::from_secs(10);
/// A member that has just connected gets this long to catch up with the log.
const CATCH_UP_TIME: Duration = Duration::from_secs(3);
/// A timer that fires this late shows that the process did not run.
const MIN_PAUSE: Duration = Duration::from_millis(500);
/// A pause is recorded only if it lasts for one part in this many of the lease's TTL.
const PAUSE_TTL_DIVISOR: u32 = 2;
const LONGER_LEASE_ADVICE: &str = " (if such pauses recur, use a longer lease)";

/// Samples the node at least every second and after each relevant change, until the task is aborted.
///
/// `follows_crash` is true if the previous process ended without a clean stop.
pub async fn run(collector: Arc<StatusCollector>, follows_crash: bool) {
    let StatusCollector {
        cluster,
        history,
        failover,
        config,
        ..
    } = &*collector;
    let ClusterHandle {
        raft, mesh, gossip, ..
    } = cluster;
    let mut view = raft.view();
    let mut connectivity = mesh.connectivity();
    let mut interfaces = failover.interface_states();

    if follows_crash && let Some(end) = collector.previous_run {
        history.record_previous_run(end);
    }

    let mut known_problems = ProblemTracker::default();
    let mut interruptions =
        InterruptionTracker::new(history.node_name(), follows_crash, collector.previous_run);
    let mut outages = OutageTracker::new(collector.last_quorum);
    let mut lag = LagTracker::default();
    // Peers treat a missing list as an empty one.
    let mut published_inherited = Some(GroupTokens::new());
    let mut published_session = None;
    let mut recorded_repairs = 0;

    let mut timer = Timer::default();
    let mut failover_status = None;
    loop {
        let snapshot = match failover_status {
            Some(status) => collector.snapshot_with(status),
            None => collector.snapshot().await,
        };
        let mut problems = collector.check_node(&snapshot);
        let own_problems = problems.problems(Some(history.node_name())).collect();
        // Every node derives these for its status, and the holder records them.
        check_clients(&snapshot, list_checked_vips(&snapshot), &mut problems);

        let now = lease_now();
        let time = Timestamp::now();

        let own_fault = raft.disk_health().fault.map(|_| snapshot.local);
        let followers = raft.lagging_followers();
        let report = lag.update(now, &snapshot.reachable, followers, own_fault);
        if let Some(lagging) = report {
            LAGGING.publish(gossip, lagging);
        }

        let director = &snapshot.failover.director;
        INHERITED.publish_if_changed(gossip, &director.inherited, &mut published_inherited);
        SESSION.publish_if_changed(gossip, &director.session, &mut published_session);

        let find_ending = |occurrence: &Occurrence| {
            Ending::find(occurrence, &snapshot, &problems, |vip| {
                collector.trackers.status(vip)
            })
        };
        for event in known_problems.update(now, time, history.node_name(), &problems, find_ending) {
            history.record(event);
        }
        for event in interruptions.update(now, time, sample_leases(&snapshot)) {
            history.record(event);
        }

        let evidence = sample_evidence(&snapshot, now, time);
        history.record_findings(outages.update(
            time,
            evidence,
            |node, sid| find_last_packet(&snapshot, node, sid, time),
            |group| snapshot.config.instances_of(group),
        ));

        if snapshot
            .state
            .includes_start(snapshot.local, cluster.incarnation)
        {
            outages.on_caught_up();
        }

        let repairs = collector.lvs.status().repaired;
        if repairs > recorded_repairs {
            history.record(describe_repair(history.node_name()));
            recorded_repairs = repairs;
        }

        let session = director.session;

        // A reload must be able to free the snapshot's configuration during the sleep.
        drop(snapshot);
        history.set_problems(own_problems);

        let earliest_sample = lease_now() + MIN_SAMPLE_INTERVAL;
        failover_status = tokio::select! {
            Some(status) = failover.status_after(SAMPLE_INTERVAL) => Some(status),
            Ok(()) = view.changed() => None,
            Ok(()) = connectivity.changed() => None,
            Ok(()) = interfaces.changed() => None,
            () = timer.sleep(MAX_SAMPLE_INTERVAL) => None,
        };

        let remaining = lease_now().until(earliest_sample);
        if !remaining.is_zero() {
            timer.sleep(remaining).await;
        }

        // A sample that is much too late shows that the process was not scheduled.
        let pause = lease_now().since(now).saturating_sub(MAX_SAMPLE_INTERVAL);
        let ttl = config.borrow().lease.ttl;
        if pause >= MIN_PAUSE.max(ttl / PAUSE_TTL_DIVISOR) {
            // The pause may have been a sample interval longer, so its effect counts too.
            let is_too_long = pause > tolerated_gap(ttl) || has_expired(failover, session).await;
            history.record(describe_pause(history.node_name(), pause, is_too_long));
        }
    }
}

/// Records each pause that this node's clocks have missed, and that [`run`] therefore cannot see.
pub async fn record_stopped_clocks(collector: Arc<StatusCollector>) {
    let history = &collector.history;
    loop {
        collector.failover.detect_stopped_clocks().await;
        tracing::warn!("replaced within the lease; the clocks have probably stopped");

        let message = format!(
            "was replaced for its silence, although by its own clock it had been answered within \
             the lease. Its clocks have probably stopped, as in a snapshot or a migration of a \
             virtual machine{LONGER_LEASE_ADVICE}"
        );
        history.record(pause_event(history.node_name(), message));
    }
}

/// Lists the VIPs that this node holds, and that have a client check.
fn list_checked_vips(snapshot: &Snapshot) -> impl Iterator<Item = &str> {
    let instances = snapshot.config.instances.iter();
    let checked = instances.filter(|(name, instance)| {
        !instance.client_checks.is_empty()
            && snapshot.state.holder_node(instance.group_name(name)) == Some(snapshot.local)
    });
    checked.map(|(name, _)| name.as_str())
}

/// Whether the lease of `session` has ended.
async fn has_expired(failover: &Failover, session: Option<SessionId>) -> bool {
    let director = &failover.status().await.director;
    let remaining = director.lease_remaining.unwrap_or_default();
    session.is_some() && (director.session != session || remaining.is_zero())
}

/// Builds the event for a `pause` of the process that has just ended, dated to its start. It
/// `is_too_long` if the lease does not tolerate it.
fn describe_pause(node: &str, pause: Duration, is_too_long: bool) -> NewEvent {
    let mut message = format!(
        "was paused or starved of CPU for at least {:.1} s",
        pause.as_secs_f64()
    );
    if is_too_long {
        message += LONGER_LEASE_ADVICE;
    }

    pause_event(node, message).at(Timestamp::now() - pause)
}

fn pause_event(node: &str, message: String) -> NewEvent {
    NewEvent::new(EventCode::NodePaused, Severity::Warning, node, message)
}

/// Builds the event for the reversal of another program's changes to IPVS. The log has the details.
fn describe_repair(node: &str) -> NewEvent {
    NewEvent::new(
        EventCode::IpvsChangeReverted,
        Severity::Warning,
        node,
        "reverted another program's change to IPVS. To drain a server, use `hamesh service drain`",
    )
}

/// Selects the members that this node reports as lagging, without I/O.
#[derive(Default)]
struct LagTracker {
    reachable_since: BTreeMap<NodeId, LeaseInstant>,
    reported: BTreeSet<NodeId>,
}

impl LagTracker {
    /// Returns the members to report as lagging, if they have changed since the last call.
    ///
    /// `followers` are the members that Raft considers behind, which only the leader knows.
    /// `own_fault` is this node if its disk has failed, since there may be no leader to report it.
    fn update(
        &mut self,
        now: LeaseInstant,
        reachable: &BTreeSet<NodeId>,
        followers: BTreeSet<NodeId>,
        own_fault: Option<NodeId>,
    ) -> Option<&BTreeSet<NodeId>> {
        self.reachable_since
            .retain(|node, _| reachable.contains(node));
        for node in reachable {
            self.reachable_since.entry(*node).or_insert(now);
        }

        let has_had_time = |node: &NodeId| {
            self.reachable_since
                .get(node)
                .is_some_and(|since| now.since(*since) >= CATCH_UP_TIME)
        };
        let lagging = followers
            .into_iter()
            .filter(has_had_time)
            .chain(own_fault)
            .collect();
        if self.reported == lagging {
            return None;
        }

        self.reported = lagging;
        Some(&self.reported)
    }
}

/// Turns successive sets of problems into events, without I/O.
#[derive(Default)]
struct ProblemTracker {
    /// The problems that have not ended.
    active: BTreeMap<ProblemId, ActiveProblem>,
}

struct ActiveProblem {
    /// The problem in its most recent form.
    occurrence: Occurrence,
    first_seen: Timestamp,
    /// When the problem has lasted long enough to become an event. `None` once it is recorded.
    record_at: Option<LeaseInstant>,
}

impl ProblemTracker {
    /// Compares `problems` with the previous sample, and returns the events for those that have
    /// begun or ended.
    ///
    /// `now` measures durations, and `time` dates the events. `find_ending` is called for each
    /// recorded problem that `problems` lacks.
    fn update(
        &mut self,
        now: LeaseInstant,
        time: Timestamp,
        node: &str,
        problems: &ProblemSet,
        find_ending: impl Fn(&Occurrence) -> Ending,
    ) -> Vec<NewEvent> {
        let mut previous = std::mem::take(&mut self.active);
        let mut events = Vec::new();

        for (id, occurrence) in select_notable(problems) {
            let deadline = now + confirmation_time(&occurrence);
            let mut active = match previous.remove(&id) {
                Some(old)
                    if occurrence.problem.severity <= old.occurrence.problem.severity
                        || old.record_at.is_some() =>
                {
                    ActiveProblem {
                        occurrence,
                        first_seen: old.first_seen,
                        record_at: old.record_at.map(|at| at.earlier(deadline)),
                    }
                }
                // A problem that has become more severe is recorded again.
                Some(_) => ActiveProblem {
                    occurrence,
                    first_seen: time,
                    record_at: Some(now),
                },
                None => ActiveProblem {
                    occurrence,
                    first_seen: time,
                    record_at: Some(deadline),
                },
            };

            if active.record_at.is_some_and(|at| now.reached(at)) {
                active.record_at = None;
                events.push(describe_start(node, &active.occurrence.problem).at(active.first_seen));
            }
            self.active.insert(id, active);
        }

        for (id, old) in previous {
            // A problem whose start was never recorded ends silently.
            if old.record_at.is_some() {
                continue;
            }

            // The problem may continue in a form that is not notable.
            let ending = if problems.occurrences().any(|current| current.id() == id) {
                Ending::Hidden
            } else {
                find_ending(&old.occurrence)
            };
            let message = match ending {
                Ending::Resolved => old.occurrence.describe_resolution(),
                Ending::Obsolete => {
                    let summary = old.occurrence.summarize();
                    format!(
                        "stopped reporting this, because it was removed or cannot be tested now: {summary}"
                    )
                }
                Ending::Hidden => {
                    self.active.insert(id, old);
                    continue;
                }
            };

            let problem = old.occurrence.problem;
            let event = NewEvent::new(
                EventCode::resolved(&problem.code),
                Severity::Info,
                node,
                message,
            );
            // The checks of one VIP end together, with the same text.
            let event = event.with_vips(problem.vips).at(time);
            if !events.contains(&event) {
                events.push(event);
            }
        }

        events
    }
}

/// How long a problem must last to become an event.
fn confirmation_time(occurrence: &Occurrence) -> Duration {
    let problem = &occurrence.problem;
    if problem.fault || problem.code.has(ProblemTrait::Confirmed) {
        return Duration::ZERO;
    }

    match occurrence.recording {
        Recording::Normal | Recording::Never => CONFIRMATION_TIME,
        Recording::Joining => FIRST_START_TIME,
        Recording::Takeover => TAKEOVER_TIME,
    }
}

/// Returns the problems that belong in the history, each once. If one script causes FAULT for one
/// VIP and lowers the priority of another, the FAULT is returned.
fn select_notable(problems: &ProblemSet) -> BTreeMap<ProblemId, Occurrence> {
    let mut selected = BTreeMap::<_, Occurrence>::new();
    for occurrence in problems
        .occurrences()
        .flat_map(Occurrence::into_parts)
        .filter(is_notable)
    {
        let id = occurrence.id();
        let is_preferred = selected
            .get(&id)
            .is_none_or(|known| occurrence.problem.fault && !known.problem.fault);
        if is_preferred {
            selected.insert(id, occurrence);
        }
    }

    selected
}

/// Most informational problems are permanent properties of the host, and would be repeated at every
/// start.
fn is_notable(occurrence: &Occurrence) -> bool {
    let problem = &occurrence.problem;
    (problem.severity > Severity::Info || problem.code.has(ProblemTrait::NotableNotice))
        && occurrence.recording != Recording::Never
}

/// Builds the event for the start of `problem` on `node`.
fn describe_start(node: &str, problem: &Problem) -> NewEvent {
    let vips = summarize_names(&problem.vips);
    let message = if vips.is_empty() {
        problem.message.clone()
    } else if problem.fault {
        format!("entered FAULT for {vips}: {}", problem.message)
    } else {
        format!("vip.{vips}: {}", problem.message)
    };

    NewEvent::new(
        EventCode::started(&problem.code),
        problem.severity,
        node,
        message,
    )
    .with_vips(problem.vips.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::catalogue;
    use crate::status::fixtures::failure;
    use hamesh_mesh::transport::FailureCause;
    use hamesh_node::checks::track::{TrackState, TrackStatus};
    use hamesh_node::cluster::history::{EventFilter, History};

    /// Feeds one sample per entry, with its time in milliseconds. Returns the messages of all
    /// events.
    fn messages<const N: usize>(samples: [(u64, Vec<(Occurrence, &str)>); N]) -> Vec<String> {
        messages_with(Ending::Resolved, samples)
    }

    /// Like [`messages`], with `ending` as the reason for each problem that disappears.
    fn messages_with<const N: usize>(
        ending: Ending,
        samples: [(u64, Vec<(Occurrence, &str)>); N],
    ) -> Vec<String> {
        let (history, mut tracker) = (
            History::detached(NodeId(1), "lb1"),
            ProblemTracker::default(),
        );
        for (milliseconds, sample) in samples {
            let mut problems = ProblemSet::default();
            for (found, vips) in sample {
                problems.add_for(vips.split_whitespace().map(str::to_owned), found);
            }
            let now = LeaseInstant::default() + Duration::from_millis(milliseconds);
            for event in tracker.update(now, Timestamp::now(), "lb1", &problems, |_| ending) {
                history.record(event);
            }
        }
        history
            .query(&EventFilter::default())
            .iter()
            .map(|event| event.message.clone())
            .collect()
    }

    fn unreachable(is_joining: bool) -> Vec<(Occurrence, &'static str)> {
        vec![(
            catalogue::node_unreachable("lb2", &failure(FailureCause::TimedOut), is_joining),
            "",
        )]
    }

    fn lost() -> Vec<(Occurrence, &'static str)> {
        unreachable(false)
    }

    fn joining() -> Vec<(Occurrence, &'static str)> {
        unreachable(true)
    }

    fn script(output: &str) -> Occurrence {
        let (object, reason) = ("script check".to_owned(), Some(output.to_owned()));
        catalogue::tracker(TrackStatus {
            object,
            state: TrackState::Down,
            priority_delta: 0,
            fault: true,
            failing: true,
            reason,
        })
    }

    #[test]
    fn shared_script_with_changing_output_gives_one_event_and_one_recovery() {
        let failing = |output| vec![(script(output), "db"), (script(output), "web")];
        assert_eq!(
            messages([(0, failing("try 1")), (50, failing("try 2")), (100, vec![])]),
            [
                "entered FAULT for db, web: script check is down (try 1)",
                "script check is no longer down"
            ]
        );
    }

    #[test]
    fn problem_whose_error_text_changes_gives_no_event() {
        let conditions: [fn(&str) -> Occurrence; 4] = [
            catalogue::power_fencing_failed,
            catalogue::data_dir_unwritable,
            |error| catalogue::revision_behind(error.to_owned()),
            |servers| catalogue::servers_ignored("web", servers),
        ];

        for condition in conditions {
            let sample = |text| vec![(condition(text), "")];
            let samples = [
                (0, sample("first")),
                (1000, sample("first")),
                (2000, sample("second")),
                (4000, sample("second")),
            ];
            assert_eq!(messages(samples), [condition("first").to_string()]);
        }
    }

    #[test]
    fn problems_with_one_code_and_different_subjects_end_separately() {
        let ignored = |service| (catalogue::servers_ignored(service, "10.0.0.1:80"), "");
        let both = || vec![ignored("db"), ignored("web")];

        let messages = messages([(0, both()), (1000, both()), (2000, vec![ignored("web")])]);
        assert_eq!(messages.len(), 3);
        assert!(messages[2].starts_with("no longer has this problem: service.db"));
    }

    #[test]
    fn rejected_reload_does_not_resolve_the_edit() {
        let edited = || vec![(catalogue::not_reloaded("cluster.toml".as_ref()), "")];
        let rejected = vec![(catalogue::reload_rejected(), "")];
        assert_eq!(
            messages([(0, edited()), (1000, edited()), (2000, rejected)]),
            ["cluster.toml was edited but not reloaded"]
        );
    }

    #[test]
    fn returning_member_is_reported_as_lagging_only_after_it_could_catch_up() {
        let (mut tracker, member) = (LagTracker::default(), BTreeSet::from([NodeId(2)]));
        let at = |seconds| LeaseInstant::default() + Duration::from_secs(seconds);
        assert_eq!(
            tracker.update(at(0), &BTreeSet::new(), member.clone(), None),
            None
        );
        assert_eq!(tracker.update(at(10), &member, member.clone(), None), None);
        assert_eq!(
            tracker.update(at(13), &member, member.clone(), None),
            Some(&member)
        );
        assert_eq!(
            tracker.update(at(14), &member, BTreeSet::new(), None),
            Some(&BTreeSet::new())
        );
    }

    #[test]
    fn connection_loss_is_recorded_only_if_it_lasts() {
        assert!(messages([(0, lost()), (900, lost()), (1100, vec![]), (1200, lost())]).is_empty());
        assert_eq!(
            messages([(0, lost()), (1000, lost()), (2000, lost())]),
            ["cannot reach lb2"]
        );
    }

    #[test]
    fn faultless_join_is_no_outage() {
        // The node registers with the leader shortly before it connects to this node.
        let samples = [
            (0, joining()),
            (5000, joining()),
            (5100, lost()),
            (5200, vec![]),
        ];
        assert!(messages(samples).is_empty());
    }

    #[test]
    fn new_member_that_fails_or_never_starts_is_recorded() {
        assert_eq!(
            messages([(0, joining()), (2000, lost()), (3000, lost())]),
            ["cannot reach lb2"]
        );
        assert_eq!(
            messages([(0, joining()), (30_000, joining())]),
            ["cannot reach lb2"]
        );
    }

    #[test]
    fn hidden_problem_neither_ends_nor_begins_again() {
        let samples = [
            (0, lost()),
            (1000, lost()),
            (2000, vec![]),
            (3000, lost()),
            (4000, lost()),
        ];
        assert_eq!(messages_with(Ending::Hidden, samples), ["cannot reach lb2"]);
    }

    #[test]
    fn removed_member_is_not_reached_again() {
        assert_eq!(
            messages_with(
                Ending::Obsolete,
                [(0, lost()), (1000, lost()), (2000, vec![])]
            ),
            [
                "cannot reach lb2",
                "stopped reporting this, because it was removed or cannot be tested now: cannot reach lb2"
            ]
        );
    }

    #[test]
    fn problem_with_several_peers_begins_and_ends_once_for_each() {
        let blocked = |nodes: &str| {
            let nodes = nodes.split(' ').map(str::to_owned).collect();
            vec![(catalogue::lease_port_blocked(nodes, 7113), "")]
        };
        let samples = [
            (0, blocked("lb2")),
            (1000, blocked("lb2 lb3")),
            (2000, blocked("lb2 lb3")),
            (3000, blocked("lb3")),
            (4000, vec![]),
        ];
        assert_eq!(
            messages(samples),
            [
                "cannot reach the lease port of lb2",
                "cannot reach the lease port of lb3",
                "reaches the lease port of lb2 again",
                "reaches the lease port of lb3 again"
            ]
        );
    }
}
