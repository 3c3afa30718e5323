//! The state that the history thread shares with the threads that record and read events.
//!
//! It consists of the event log and the latest [`ProblemReport`] of each node. A few replaced
//! reports are kept too, because the cause of a failover is looked up shortly after it happened.

use super::event::{Event, EventFilter, NewEvent};
use super::event_code::EventCode;
use super::log::{EventLog, Record, Version, VersionVector};
use super::outages::{Findings, LastService};
use crate::problem::{Problem, Severity};
use hamesh_kernel::thread::lock;
use hamesh_model::text::single_line;
use hamesh_state::command::{GroupName, NodeId};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// A process that reports the lack of a quorum this soon after its start has never had one.
const QUORUM_START_TIME: SignedDuration = SignedDuration::from_secs(10);

/// The number of replaced reports to keep for each node. They are needed only until a transfer is
/// recorded, which takes about two seconds.
const MAX_REPLACED_REPORTS: usize = 8;
/// One transfer can end the grants of a holder and of its heir, and begin a third.
const MAX_OBSERVED_GRANTS: usize = 3;

/// The current problems of a node, as it sends them to its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProblemReport {
    /// Orders the reports of one node, which concurrent exchanges can deliver out of order.
    pub(super) version: Version,
    pub(super) problems: Vec<Problem>,
}

/// A cloneable handle that records and reads events. No method performs I/O.
///
/// Do not use it on the lease thread, which must not wait for a lock that a reader holds.
#[derive(Clone)]
pub struct History(Arc<Shared>);

struct Shared {
    node: NodeId,
    name: String,
    state: Mutex<State>,
    /// Publishes the sequence number of the newest event.
    last_sequence: watch::Sender<u64>,
    /// Signals a change that the peers need: an event recorded here, or a new report.
    local_changes: watch::Sender<()>,
}

struct State {
    log: EventLog,
    /// The version of this node's latest event or report.
    version: Version,
    /// The current report of each node, including this one.
    reports: BTreeMap<NodeId, Arc<ProblemReport>>,
    /// The previous reports of each node, newest first.
    replaced_reports: BTreeMap<NodeId, VecDeque<ReplacedReport>>,
    /// This node's evidence about the last grants of each group, newest first.
    observed_grants: BTreeMap<GroupName, Vec<LastService>>,
    /// See [`History::unplanned_moves`].
    unplanned_moves: BTreeMap<String, u64>,
}

struct ReplacedReport {
    report: Arc<ProblemReport>,
    replaced_at: Timestamp,
}

impl State {
    fn next_version(&mut self) -> Version {
        self.version.number += 1;
        self.version
    }

    /// Returns a retraction for each outage during which this node, called `name`, has served.
    fn find_retractions(&self, name: &str) -> Vec<NewEvent> {
        let mut retractions = Vec::new();
        for (group, grants) in &self.observed_grants {
            for grant in grants {
                let Some(service) = grant.own_service else {
                    continue;
                };
                for interruption in self.log.observed_interruptions(group, grant.token) {
                    retractions.extend(service.retract(&interruption, name));
                }
            }
        }
        retractions
    }

    fn replace_report(&mut self, node: NodeId, report: ProblemReport) {
        if let Some(previous) = self.reports.insert(node, Arc::new(report)) {
            let replaced = self.replaced_reports.entry(node).or_default();
            replaced.push_front(ReplacedReport {
                report: previous,
                replaced_at: Timestamp::now(),
            });
            replaced.truncate(MAX_REPLACED_REPORTS);
        }
    }
}

impl History {
    /// Creates an empty history that is neither stored nor replicated, for tests.
    pub fn detached(node: NodeId, name: &str) -> Self {
        Self::new(node, name, 1, EventLog::default())
    }

    pub(super) fn new(node: NodeId, name: &str, incarnation: u64, log: EventLog) -> Self {
        Self(Arc::new(Shared {
            node,
            name: name.to_owned(),
            last_sequence: watch::Sender::new(log.last_sequence()),
            local_changes: watch::Sender::new(()),
            state: Mutex::new(State {
                log,
                version: Version {
                    incarnation,
                    number: 0,
                },
                reports: BTreeMap::new(),
                replaced_reports: BTreeMap::new(),
                observed_grants: BTreeMap::new(),
                unplanned_moves: BTreeMap::new(),
            }),
        }))
    }

    pub(super) fn node(&self) -> NodeId {
        self.0.node
    }

    /// The name of this node.
    pub fn node_name(&self) -> &str {
        &self.0.name
    }

    pub(super) fn local_changes(&self) -> watch::Receiver<()> {
        self.0.local_changes.subscribe()
    }
}

/// The event log.
impl History {
    /// Adds an event to the history of all nodes.
    pub fn record(&self, NewEvent(event): NewEvent) {
        let event = Arc::new(Event {
            node: self.0.name.clone(),
            ..event
        });

        self.change_log(|state| {
            let version = state.next_version();
            state.log.insert(Record {
                origin: self.0.node,
                version,
                event,
            });
        });

        self.0.local_changes.send_replace(());
    }

    /// Returns the matching events in order of arrival.
    pub fn query(&self, filter: &EventFilter) -> Vec<Arc<Event>> {
        self.read_log(|log| log.query(filter))
    }

    /// Watches the sequence number of the newest event. It is 0 while the history is empty.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.last_sequence.subscribe()
    }

    /// How many moves of each VIP that a failure caused this process has recorded. It records none
    /// that it has already received from another node.
    pub fn unplanned_moves(&self) -> BTreeMap<String, u64> {
        lock(&self.0.state).unplanned_moves.clone()
    }

    pub(super) fn count_unplanned_move(&self, vips: &[String]) {
        let mut state = lock(&self.0.state);
        for vip in vips {
            *state.unplanned_moves.entry(vip.clone()).or_default() += 1;
        }
    }

    /// The latest known change of the holder of a VIP or sync group.
    pub fn last_transfer(&self, group: &str) -> Option<Arc<Event>> {
        self.read_log(|log| log.last_transfer(group).cloned())
    }

    /// Records the events of `findings`, and stores its evidence for the events of the transfers.
    /// Retracts the outages that this evidence disproves.
    pub fn record_findings(&self, findings: Findings) {
        for event in findings.events {
            if !self.repeats_interruption(&event.0) {
                self.record(event);
            }
        }

        let mut state = lock(&self.0.state);
        for (group, last_service) in findings.grants {
            let observed = state.observed_grants.entry(group).or_default();
            observed.retain(|known| known.token != last_service.token);
            observed.insert(0, last_service);
            observed.truncate(MAX_OBSERVED_GRANTS);
        }

        let retractions = state.find_retractions(&self.0.name);
        drop(state);
        for retraction in retractions {
            self.record(retraction);
        }
    }

    /// Whether `event` reports an outage that another node, or a previous process, has recorded.
    fn repeats_interruption(&self, event: &Event) -> bool {
        let token = |event: &Event| event.transfer.as_ref().map(|transfer| transfer.token);
        let is_same_outage = |known: Arc<Event>| {
            known.code == EventCode::VipInterrupted
                && token(&known) == token(event)
                && known.time <= event.time
        };

        event.code == EventCode::VipInterrupted
            && self
                .last_transfer(event.lease())
                .is_some_and(is_same_outage)
    }

    /// The recorded outages of `group` that no holder has ended.
    pub(super) fn open_interruptions(&self, group: &str) -> Vec<Arc<Event>> {
        self.read_log(|log| log.open_interruptions(group).cloned().collect())
    }

    /// The last evidence of service under the last grants of `group`. That includes the current
    /// one, because a transfer can be due before the next sample.
    pub(super) fn observed_grants(&self, group: &str) -> Vec<LastService> {
        let state = lock(&self.0.state);
        let observed = state.observed_grants.get(group);
        observed.cloned().unwrap_or_default()
    }

    /// Calls `read` with the log, while holding the lock.
    pub(super) fn read_log<T>(&self, read: impl FnOnce(&EventLog) -> T) -> T {
        read(&lock(&self.0.state).log)
    }

    pub(super) fn seen(&self) -> VersionVector {
        self.read_log(|log| log.seen().clone())
    }

    /// Adds the records of a peer, and makes their texts safe to print.
    pub(super) fn merge(&self, mut records: Vec<Record>) {
        for record in &mut records {
            sanitize_event(Arc::make_mut(&mut record.event));
        }

        self.change_log(|state| {
            // Drop records that claim to come from this process, which already has all of its own.
            // A forged one with a high version would make later real events look like duplicates.
            let own_start = Version {
                number: 0,
                ..state.version
            };
            records.retain(|record| record.origin != self.0.node || record.version < own_start);

            for record in records {
                state.log.insert(record);
            }
        });
    }

    /// Applies `change` under the lock, and notifies the subscribers if it has added an event.
    fn change_log(&self, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.0.state);
        change(&mut state);

        let last = state.log.last_sequence();
        self.0.last_sequence.send_if_modified(|published| {
            let has_changed = *published != last;
            *published = last;
            has_changed
        });
    }
}

/// The start and the end of this process.
impl History {
    /// Records the start of this process. Returns whether the previous process crashed, that is,
    /// ended without recording a stop or a restart.
    pub(super) fn record_start(&self, follows_hang: bool) -> bool {
        let last = self.last_lifecycle_event(self.0.node);
        let has_crashed = last
            .as_ref()
            .is_some_and(|last| last.code == EventCode::NodeStarted);

        let (severity, remark) = if follows_hang {
            (
                Severity::Warning,
                " after its supervisor had killed a hung daemon",
            )
        } else if has_crashed {
            (Severity::Warning, " after a crash or power loss")
        } else {
            (Severity::Info, "")
        };
        let message = format!("started{remark} (version {})", env!("CARGO_PKG_VERSION"));
        let event = self.own_event(EventCode::NodeStarted, severity, message);

        let completes_internal_restart =
            severity == Severity::Info && last.is_some_and(|last| last.internal);
        if completes_internal_restart {
            self.record(event.internal());
        } else {
            self.record(event);
        }

        has_crashed
    }

    /// Records that a crashed process ran until `end`. The next start overwrites the evidence of that.
    pub fn record_previous_run(&self, end: Timestamp) {
        let message = "was last known to run before its crash".to_owned();
        let event = self.own_event(EventCode::NodeLastSeen, Severity::Info, message);
        self.record(event.internal().at(end));
    }

    /// Until when the previous processes knew the holders: the end of `previous_run`, or the start
    /// of the time without a quorum in which it ended. That time includes the gap before each process
    /// that never had a quorum.
    pub fn last_quorum(&self, previous_run: Timestamp) -> Timestamp {
        use EventCode::*;

        let incarnation = lock(&self.0.state).version.incarnation;
        let is_previous = |record: &&Record| {
            record.origin == self.0.node && record.version.incarnation < incarnation
        };

        self.read_log(|log| {
            let mut lost_at = None;
            let mut predecessor_end = None;
            let mut gap_start = None;
            for Record { event, .. } in log.after(0).rev().filter(is_previous) {
                let follows_event =
                    |at: Timestamp| at.duration_since(event.time) < QUORUM_START_TIME;

                #[expect(
                    clippy::wildcard_enum_match_arm,
                    reason = "other events date no outage"
                )]
                match event.code {
                    NoQuorumResolved | WaitingForPeerResolved => break,
                    NoQuorum | WaitingForPeer => lost_at = Some(event.time),
                    NodeLastSeen => predecessor_end = Some(event.time),
                    // This process has had a quorum.
                    NodeStarted if !lost_at.is_some_and(follows_event) => break,
                    NodeStarted => gap_start = predecessor_end.take().or(Some(event.time)),
                    NodeStopping | NodeRestarting => gap_start = gap_start.and(Some(event.time)),
                    _ => {}
                }
            }
            lost_at
                .into_iter()
                .chain(gap_start)
                .fold(previous_run, Timestamp::min)
        })
    }

    /// Whether `node` has recorded a stop since its last start.
    pub(super) fn is_stopping(&self, node: NodeId) -> bool {
        let last = self.last_lifecycle_event(node);
        last.is_some_and(|event| event.code == EventCode::NodeStopping)
    }

    /// When `node` last started, stopped or restarted.
    pub(super) fn restarted_at(&self, node: NodeId) -> Option<Timestamp> {
        self.last_lifecycle_event(node).map(|event| event.time)
    }

    /// The latest start, stop or restart that `node` has recorded.
    fn last_lifecycle_event(&self, node: NodeId) -> Option<Arc<Event>> {
        self.read_log(|log| {
            for record in log.after(0).rev() {
                let is_lifecycle = matches!(
                    record.event.code,
                    EventCode::NodeStarted | EventCode::NodeStopping | EventCode::NodeRestarting
                );
                if record.origin == node && is_lifecycle {
                    return Some(record.event.clone());
                }
            }

            None
        })
    }

    /// Records that the daemon is about to hand over its VIPs and exit, with the fatal error if
    /// there is one.
    pub fn record_stop(&self, error: Option<String>) {
        let (severity, message) = match error {
            Some(error) => (
                Severity::Warning,
                format!("is stopping after an error: {error}"),
            ),
            None => (Severity::Info, "is stopping".to_owned()),
        };
        self.record(self.own_event(EventCode::NodeStopping, severity, message));
    }

    /// Records that the daemon is about to replace its process and keep its VIPs.
    pub fn record_restart(&self) {
        let message = "is restarting in place".to_owned();
        self.record(self.own_event(EventCode::NodeRestarting, Severity::Info, message));
    }

    /// Records that the daemon is about to replace its process as a step of rejoining the cluster.
    pub fn record_restart_to_rejoin(&self) {
        let message = "is restarting to rejoin the cluster".to_owned();
        let event = self.own_event(EventCode::NodeRestarting, Severity::Info, message);
        self.record(event.internal());
    }

    /// Creates an event whose subject is this node.
    fn own_event(&self, code: EventCode, severity: Severity, message: String) -> NewEvent {
        NewEvent::new(code, severity, &self.0.name, message)
    }
}

/// The problem reports.
impl History {
    /// Publishes this node's problems to its peers.
    pub fn set_problems(&self, problems: Vec<Problem>) {
        let mut state = lock(&self.0.state);
        let current = state.reports.get(&self.0.node).cloned().unwrap_or_default();
        if current.problems == problems {
            return;
        }

        let version = state.next_version();
        state.replace_report(self.0.node, ProblemReport { version, problems });
        self.0.local_changes.send_replace(());
    }

    /// The problems that `node` last reported. They are out of date while it is unreachable.
    pub fn problems_of(&self, node: NodeId) -> Vec<Problem> {
        self.report_of(node).problems.clone()
    }

    /// The current report of `node`, or an empty one if it has sent none.
    pub(super) fn report_of(&self, node: NodeId) -> Arc<ProblemReport> {
        lock(&self.0.state)
            .reports
            .get(&node)
            .cloned()
            .unwrap_or_default()
    }

    /// The reports of `node` that were current at `time` or later, newest first.
    pub(super) fn reports_since(&self, node: NodeId, time: Timestamp) -> Vec<Arc<ProblemReport>> {
        let state = lock(&self.0.state);
        let mut reports = Vec::new();
        if let Some(current) = state.reports.get(&node) {
            reports.push(current.clone());
        }

        for replaced in state.replaced_reports.get(&node).into_iter().flatten() {
            if replaced.replaced_at >= time {
                reports.push(replaced.report.clone());
            }
        }

        reports
    }

    /// Returns this node's report for its peers.
    ///
    /// If there is none yet, an empty one is created. It has the version of this process, so that
    /// the peers drop the report of an earlier process.
    pub(super) fn own_report(&self) -> Arc<ProblemReport> {
        let State {
            version, reports, ..
        } = &mut *lock(&self.0.state);
        let initial = || {
            Arc::new(ProblemReport {
                version: *version,
                ..ProblemReport::default()
            })
        };
        reports.entry(self.0.node).or_insert_with(initial).clone()
    }

    /// Stores a report from the peer `node`, called `name`, unless a newer one is known.
    pub(super) fn accept_report(&self, node: NodeId, name: &str, mut report: ProblemReport) {
        report.problems = report
            .problems
            .into_iter()
            .map(|problem| problem.received_from(name))
            .collect();

        let mut state = lock(&self.0.state);
        let known = state.reports.get(&node);
        if known.is_none_or(|known| known.version < report.version) {
            state.replace_report(node, report);
        }
    }
}

/// Makes the texts of a received event safe to print.
fn sanitize_event(event: &mut Event) {
    let Event {
        node,
        code,
        subject,
        message,
        vips,
        transfer,
        ..
    } = event;
    for text in [node, subject, message].into_iter().chain(vips) {
        *text = single_line(text);
    }

    if let EventCode::Other(code) = code {
        *code = single_line(code);
    }
    if let Some(transfer) = transfer {
        let names = [&mut transfer.from, &mut transfer.to, &mut transfer.lease];
        for name in names.into_iter().flatten() {
            *name = single_line(name);
        }
        transfer.reason = single_line(&transfer.reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::history::event::{Transfer, TransferCause};
    use crate::cluster::history::outages::ServicePeriod;
    use hamesh_config::VipMode;

    const LB1: NodeId = NodeId(1);

    /// Starts the next process of the node, with the events that the previous one recorded.
    fn restart(previous: &History, incarnation: u64) -> History {
        let log = previous.read_log(|log| EventLog::restore(log.after(0).cloned()));
        let history = History::new(LB1, "lb1", incarnation, log);
        history.record_start(false);
        history
    }

    fn reports_crash(history: &History) -> bool {
        history
            .query(&EventFilter::default())
            .last()
            .unwrap()
            .message
            .contains("after a crash")
    }

    fn at(seconds: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_secs(seconds)
    }

    /// Returns the last second with a quorum, after processes that have recorded these codes at
    /// these seconds. The last one ran until second 100.
    fn last_quorum(events: &[(EventCode, i64)]) -> i64 {
        let previous = History::detached(LB1, "lb1");
        for (code, second) in events.iter().cloned() {
            let event = previous.own_event(code, Severity::Info, String::new());
            previous.record(event.at(at(second)));
        }
        restart(&previous, 2).last_quorum(at(100)).as_second()
    }

    #[test]
    fn run_without_a_quorum_is_no_evidence_of_service() {
        let outage = [(EventCode::NodeStarted, 0), (EventCode::NoQuorum, 30)];
        let after_outage = |later: &[(EventCode, i64)]| last_quorum(&[&outage, later].concat());

        assert_eq!(after_outage(&[]), 30);
        assert_eq!(
            after_outage(&[(EventCode::NodeStarted, 50), (EventCode::NoQuorum, 51)]),
            30
        );
        assert_eq!(
            after_outage(&[(EventCode::NodeStarted, 50), (EventCode::NoQuorum, 80)]),
            80
        );
        assert_eq!(after_outage(&[(EventCode::NodeStarted, 50)]), 100);
        assert_eq!(after_outage(&[(EventCode::NoQuorumResolved, 40)]), 100);
    }

    #[test]
    fn outage_is_recorded_once_and_stays_open_until_a_holder_serves() {
        let history = History::detached(LB1, "lb1");
        let open_after = |code, second| {
            let transfer = Transfer::new(None, None, 7, TransferCause::LeaseExpired, String::new());
            let event = NewEvent::transfer(code, Severity::Info, "web", VipMode::Vrrp, transfer);
            history.record_findings(Findings {
                events: vec![event.at(at(second))],
                grants: Vec::new(),
            });

            let open = history.open_interruptions("web").into_iter();
            open.map(|event| event.time.as_second()).collect::<Vec<_>>()
        };

        assert_eq!(open_after(EventCode::VipInterrupted, 1), [1]);
        assert_eq!(open_after(EventCode::VipInterrupted, 35), [1]);
        assert!(open_after(EventCode::VipResumed, 40).is_empty());
        assert_eq!(open_after(EventCode::VipInterrupted, 50), [50]);
        assert_eq!(open_after(EventCode::VipLost, 60), [50]);
    }

    #[test]
    fn start_reports_a_crash_only_without_a_preceding_stop() {
        let first = restart(&History::detached(LB1, "lb1"), 1);
        assert!(!reports_crash(&first));
        let second = restart(&first, 2);
        assert!(reports_crash(&second));
        second.record_stop(None);
        let third = restart(&second, 3);
        assert!(!reports_crash(&third));
        third.record_restart();
        assert!(!reports_crash(&restart(&third, 4)));
    }

    #[test]
    fn restart_to_rejoin_is_internal_but_a_crash_after_it_is_not() {
        let first = History::detached(LB1, "lb1");
        first.record_restart_to_rejoin();
        let second = restart(&first, 2);
        assert_eq!(second.query(&EventFilter::default()), []);
        assert!(reports_crash(&restart(&second, 3)));
    }

    #[test]
    fn replaced_report_is_kept_for_a_transfer_of_its_time() {
        let history = History::detached(LB1, "lb1");
        let start = Timestamp::now();
        history.set_problems(vec![Problem::example()]);
        history.set_problems(Vec::new());

        let since = |time| {
            history
                .reports_since(LB1, time)
                .iter()
                .map(|report| report.problems.len())
                .collect::<Vec<_>>()
        };
        assert_eq!(since(start), [0, 1]);
        assert_eq!(since(Timestamp::MAX), [0]);
    }

    #[test]
    fn delayed_report_does_not_replace_a_newer_one() {
        let history = History::detached(LB1, "lb1");
        let report = |incarnation, number, problems| {
            let report = ProblemReport {
                version: Version {
                    incarnation,
                    number,
                },
                problems: vec![Problem::example(); problems],
            };
            history.accept_report(NodeId(2), "lb2", report);
            history.report_of(NodeId(2)).problems.len()
        };
        assert_eq!(report(1, 5, 1), 1);
        assert_eq!(report(1, 4, 0), 1);
        assert_eq!(report(2, 0, 0), 0);
    }

    /// lb2 records an outage of lb1 from second 10 to 17, and lb1 has served from the second `start`
    /// to `end`. Returns the number of events that lb2 then lists, without and with the details.
    fn count_events_after_service(start: i64, end: i64) -> [usize; 2] {
        let holder = History::detached(LB1, "lb1");
        let observer = History::detached(NodeId(2), "lb2");
        let send = |from: &History, to: &History| {
            to.merge(from.read_log(|log| log.after(0).cloned().collect()));
        };

        let lb1 = || Some("lb1".to_owned());
        for (code, from, to, second) in [
            (EventCode::VipInterrupted, lb1(), None, 10),
            (EventCode::VipResumed, None, lb1(), 17),
        ] {
            let transfer = Transfer::new(from, to, 7, TransferCause::LeaseExpired, String::new());
            let event = NewEvent::transfer(code, Severity::Info, "web", VipMode::Vrrp, transfer);
            observer.record(event.at(at(second)));
            send(&observer, &holder);

            let service = LastService {
                own_service: Some(ServicePeriod {
                    start: at(start),
                    end: at(end),
                }),
                ..LastService::new(7, at(end), at(end))
            };
            holder.record_findings(Findings {
                events: Vec::new(),
                grants: vec![("web".to_owned(), service)],
            });
            send(&holder, &observer);
        }

        [false, true].map(|verbose| {
            let filter = EventFilter {
                verbose,
                ..EventFilter::default()
            };
            observer.query(&filter).len()
        })
    }

    #[test]
    fn holder_retracts_an_outage_once_and_only_if_it_has_served_throughout() {
        assert_eq!(count_events_after_service(0, 20), [0, 3]);
        assert_eq!(count_events_after_service(17, 30), [2, 2]);
        assert_eq!(count_events_after_service(0, 11), [2, 2]);
    }

    #[test]
    fn time_before_a_run_without_a_quorum_is_no_evidence_of_service() {
        let crash = [
            (EventCode::NodeStarted, 0),
            (EventCode::NodeStarted, 50),
            (EventCode::NodeLastSeen, 38),
            (EventCode::NoQuorum, 50),
        ];
        assert_eq!(last_quorum(&crash), 38);

        let second_crash = [
            (EventCode::NodeStarted, 70),
            (EventCode::NodeLastSeen, 54),
            (EventCode::NoQuorum, 70),
        ];
        assert_eq!(last_quorum(&[&crash[..], &second_crash[..]].concat()), 38);

        let stop = [
            (EventCode::NodeStarted, 0),
            (EventCode::NodeStopping, 20),
            (EventCode::NodeStarted, 50),
            (EventCode::NoQuorum, 50),
        ];
        assert_eq!(last_quorum(&stop), 20);

        let with_quorum = [
            (EventCode::NodeStarted, 0),
            (EventCode::NodeStarted, 50),
            (EventCode::NodeLastSeen, 38),
        ];
        assert_eq!(last_quorum(&with_quorum), 100);
    }
}
