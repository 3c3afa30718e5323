//! Decides when to kill and start the daemon, and when to demote this node in its place.
//!
//! A subject is an instance or a sync group. If the daemon dies while a subject is MASTER, that
//! subject becomes an *orphan*: its addresses stay in the kernel, so that the next daemon can
//! resume the lease. If the lease ends first, the supervisor *demotes* the orphans. It removes
//! their addresses, and notifies BACKUP.
//!
//! Heartbeats and renewals do not wake the supervisor. It reads them before each poll. It polls
//! every second, and whenever the daemon would be close to hung without them.
//!
//! The [`Monitor`] performs no I/O and reads no clock.

use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::event::{Event, EventKind, Subject};
use hamesh_node::host::privsep::MASTER_HEARTBEAT_INTERVAL;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

/// A MASTER whose lease has ended is hung if its lease thread has missed three heartbeats.
const HOLDER_TIMEOUT: Duration = MASTER_HEARTBEAT_INTERVAL.saturating_mul(3);
/// In any other case, a daemon is hung after this time without a heartbeat.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);
/// Before its first heartbeat, the daemon parses the configuration, which can be large.
const START_TIMEOUT: Duration = Duration::from_mins(1);
/// The longest time between two polls. The daemon considers the supervisor unresponsive if its
/// heartbeats stay unread for 3 s.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The monitor also polls this long before the daemon would count as hung. A pause of both
/// processes then either delays that poll, or leaves the daemon time for a heartbeat.
const HANG_CHECK_LEAD: Duration = Duration::from_millis(250);
/// A poll that is later than this shows that the supervisor was paused, for example with its
/// virtual machine. Must be shorter than [`HANG_CHECK_LEAD`].
const MAX_POLL_DELAY: Duration = Duration::from_millis(150);
/// The delay before the second restart in a row, which doubles with each further one.
///
/// The first restart is immediate, so that the daemon can resume its lease.
const MIN_RESTART_DELAY: Duration = Duration::from_millis(100);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(5);
/// A daemon that has run for this long resets the delay.
const STABLE_RUN_TIME: Duration = Duration::from_secs(10);

/// How the daemon has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It has stopped, or has found a problem that needs an operator.
    Final,
    /// It has reported an error that another start may resolve.
    Failed,
    /// A signal has ended it, or it has requested a restart.
    Interrupted,
}

/// A step that the supervisor must perform; see [`Monitor::poll`].
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Start the daemon. With `rereads_config`, first read the configuration files again, because
    /// the previous daemon failed with the configuration in effect.
    Start { rereads_config: bool },
    /// Kill the daemon, because these threads are hung.
    Kill(HungThreads),
    /// Remove the addresses, routes and rules of all VIPs, unless a daemon holds the gate's lock.
    CleanUp,
    /// Clean up as for [`Self::CleanUp`], and then deliver these BACKUP notifications.
    Demote(Vec<Event>),
    /// Exit with the daemon's exit code.
    Exit,
}

/// The threads of the daemon whose heartbeat has timed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HungThreads {
    /// The heartbeats of the lease thread have stopped.
    Lease,
    /// The heartbeats of the tokio runtime have stopped.
    Workers,
    /// The daemon has not finished starting in time.
    Main,
}

impl HungThreads {
    /// The name of the threads in the log.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Lease => "the lease thread",
            Self::Workers => "the worker threads",
            Self::Main => "the main thread",
        }
    }
}

/// How the supervisor must handle an event of the daemon; see [`Monitor::on_event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Pass the event to the notification thread.
    Notify,
    /// Drop the event, because it repeats the BACKUP notification of a demotion.
    Suppress,
}

/// The state of the daemon process.
#[derive(Debug)]
enum Phase {
    /// No daemon runs. The next one starts at `until`.
    Waiting {
        until: LeaseInstant,
        rereads_config: bool,
    },
    /// A daemon has been started, and is not known to be hung.
    Running {
        started: LeaseInstant,
        /// The time of the last heartbeat of the tokio runtime, which runs Raft and the mesh.
        last_runtime_heartbeat: Option<LeaseInstant>,
        /// The time of the last heartbeat of the lease thread.
        last_lease_heartbeat: Option<LeaseInstant>,
    },
    /// A hung daemon has been sent SIGKILL, but has not exited yet.
    Killed { started: LeaseInstant },
    /// No daemon runs, and none will be started.
    Exiting,
}

/// Tracks the daemon's liveness and its MASTER subjects, and derives the supervisor's actions.
#[derive(Debug)]
pub struct Monitor {
    phase: Phase,
    /// The deadline of the next poll. Missing it by more than [`MAX_POLL_DELAY`] counts as a pause
    /// of the supervisor.
    poll_due: LeaseInstant,
    /// The delay between the next exit of the daemon and the following start.
    restart_delay: Duration,
    /// Whether any daemon has reported readiness. Until then an error ends the supervisor too, so
    /// that `hamesh run` reports it.
    has_been_ready: bool,
    is_stop_requested: bool,
    /// The MASTER event of each subject that the running daemon serves.
    masters: BTreeMap<Subject, Event>,
    /// The end of the running daemon's lease.
    lease_end: LeaseInstant,
    /// The MASTER events of a daemon that is gone. A subject is removed when the next daemon
    /// reports its state, or when it is demoted.
    orphans: BTreeMap<Subject, Event>,
    /// The end of the lease that covers the orphans.
    orphans_end: LeaseInstant,
    /// Whether the addresses and routes of the orphans may still be in the kernel.
    needs_cleanup: bool,
    /// The subjects that the supervisor has demoted. If the next daemon first reports BACKUP for
    /// one of them, that is not notified again.
    demoted: BTreeSet<Subject>,
}

/// Recording the inputs.
impl Monitor {
    /// Creates a monitor whose first action starts the daemon.
    ///
    /// After a restart in place, the node counts as having been ready.
    pub fn new(now: LeaseInstant, is_restarted_in_place: bool) -> Self {
        Self {
            phase: Phase::Waiting {
                until: now,
                rereads_config: false,
            },
            poll_due: now,
            restart_delay: Duration::ZERO,
            has_been_ready: is_restarted_in_place,
            is_stop_requested: false,
            masters: BTreeMap::new(),
            lease_end: now,
            orphans: BTreeMap::new(),
            orphans_end: now,
            needs_cleanup: false,
            demoted: BTreeSet::new(),
        }
    }

    /// Records `masters` as orphans, which are demoted unless a daemon resumes them by `lease_end`.
    pub fn adopt(&mut self, masters: impl IntoIterator<Item = Event>, lease_end: LeaseInstant) {
        for event in masters {
            self.orphans.insert(event.subject.clone(), event);
            self.orphans_end = lease_end;
            self.needs_cleanup = true;
        }
    }

    /// Records a heartbeat. It may have been `sent` before a pause that has reset the timeouts.
    pub fn on_runtime_heartbeat(&mut self, sent: LeaseInstant) {
        if let Phase::Running {
            started,
            last_runtime_heartbeat,
            ..
        } = &mut self.phase
        {
            *last_runtime_heartbeat = Some(sent.later(last_runtime_heartbeat.unwrap_or(*started)));
        }
    }

    /// As [`Self::on_runtime_heartbeat`], for the lease thread.
    pub fn on_lease_heartbeat(&mut self, sent: LeaseInstant) {
        if let Phase::Running {
            started,
            last_lease_heartbeat,
            ..
        } = &mut self.phase
        {
            *last_lease_heartbeat = Some(sent.later(last_lease_heartbeat.unwrap_or(*started)));

            // By its first heartbeat, the daemon has removed everything that it does not resume.
            if self.orphans.is_empty() {
                self.needs_cleanup = false;
            }
        }
    }

    /// Records the new end of the running daemon's lease.
    pub fn on_renewal(&mut self, lease_end: LeaseInstant) {
        self.lease_end = lease_end;
    }

    /// Records an event of the daemon, and decides whether it is notified.
    pub fn on_event(&mut self, event: &Event) -> Delivery {
        if !event.kind.is_transition() {
            return Delivery::Notify;
        }

        self.orphans.remove(&event.subject);
        if event.kind == EventKind::Master {
            self.masters.insert(event.subject.clone(), event.clone());
        } else {
            self.masters.remove(&event.subject);
        }

        let was_demoted = self.demoted.remove(&event.subject);
        if was_demoted && event.kind == EventKind::Backup {
            Delivery::Suppress
        } else {
            Delivery::Notify
        }
    }

    pub fn on_ready(&mut self) {
        self.has_been_ready = true;
    }

    /// Forgets all subjects, because the node has released its VIPs and notifies STOP.
    pub fn on_released(&mut self) {
        self.masters.clear();
        self.orphans.clear();
        self.demoted.clear();
    }

    /// Prevents any further start of the daemon. The caller must stop a daemon that is running.
    pub fn on_stop_request(&mut self) {
        self.is_stop_requested = true;
        if matches!(self.phase, Phase::Waiting { .. }) {
            self.phase = Phase::Exiting;
        }
    }

    pub fn is_stop_requested(&self) -> bool {
        self.is_stop_requested
    }

    /// Records the exit of the daemon, and schedules either the next start or
    /// the supervisor's exit.
    pub fn on_exit(&mut self, now: LeaseInstant, ending: Ending) {
        // A daemon that exits before its first heartbeat may have failed on its configuration.
        let (started, is_config_suspect) = match self.phase {
            Phase::Running {
                started,
                last_lease_heartbeat,
                ..
            } => (started, last_lease_heartbeat.is_none()),
            Phase::Killed { started } => (started, false),
            Phase::Waiting { .. } | Phase::Exiting => return,
        };

        self.orphan_masters();

        let is_startup_failure = ending == Ending::Failed && !self.has_been_ready;
        if self.is_stop_requested || ending == Ending::Final || is_startup_failure {
            self.phase = Phase::Exiting;
            return;
        }

        if now.since(started) >= STABLE_RUN_TIME {
            self.restart_delay = Duration::ZERO;
        }
        let rereads_config = ending == Ending::Failed || is_config_suspect;
        self.phase = Phase::Waiting {
            until: now + self.restart_delay,
            rereads_config,
        };
        self.restart_delay = (self.restart_delay * 2).clamp(MIN_RESTART_DELAY, MAX_RESTART_DELAY);
    }
}

/// Deriving the actions.
impl Monitor {
    /// Returns the next action. Call it until it returns `None`, and again after an urgent input or
    /// [`Self::timeout`]. Record all pending reports before each call.
    pub fn poll(&mut self, now: LeaseInstant) -> Option<Action> {
        if now.since(self.poll_due) > MAX_POLL_DELAY {
            self.reset_timeouts(now);
        }
        // The caller needs time to perform an action. If there is none, `timeout` sets the deadline.
        self.poll_due = now + HANG_CHECK_LEAD;

        let has_daemon = matches!(self.phase, Phase::Running { .. } | Phase::Killed { .. });
        if self.is_orphan_lease_over(now) && !self.orphans.is_empty() {
            let events = self.demote_orphans();
            // A daemon may hold the gate's lock, in which case the demotion cannot clean up.
            if !has_daemon {
                self.needs_cleanup = false;
            }
            return Some(Action::Demote(events));
        }

        if self.is_cleanup_due(now) && !has_daemon {
            self.needs_cleanup = false;
            return Some(Action::CleanUp);
        }

        match self.phase {
            Phase::Waiting {
                until,
                rereads_config,
            } if now.reached(until) => {
                self.phase = Phase::Running {
                    started: now,
                    last_runtime_heartbeat: None,
                    last_lease_heartbeat: None,
                };
                Some(Action::Start { rereads_config })
            }
            Phase::Running { started, .. } => {
                let (threads, remaining) = self.next_hang(now)?;
                if !remaining.is_zero() {
                    return None;
                }

                self.phase = Phase::Killed { started };
                // The process may be stuck in the kernel, so the demotion must not await its exit.
                self.orphan_masters();
                Some(Action::Kill(threads))
            }
            Phase::Exiting => Some(Action::Exit),
            Phase::Waiting { .. } | Phase::Killed { .. } => None,
        }
    }

    /// Schedules the next call of [`Self::poll`], and returns the time until then.
    pub fn timeout(&mut self, now: LeaseInstant) -> Duration {
        let mut timeouts = vec![now.until(self.orphans_end)];
        if let Phase::Waiting { until, .. } = self.phase {
            timeouts.push(now.until(until));
        }
        if let Some((_, remaining)) = self.next_hang(now) {
            timeouts.extend([remaining.saturating_sub(HANG_CHECK_LEAD), remaining]);
        }

        let timeout = timeouts
            .into_iter()
            .filter(|remaining| !remaining.is_zero())
            .fold(MAX_POLL_INTERVAL, Ord::min);
        self.poll_due = now + timeout;
        timeout
    }

    /// Also true if the supervisor exits, because no daemon will then resume the lease.
    fn is_orphan_lease_over(&self, now: LeaseInstant) -> bool {
        now.reached(self.orphans_end) || matches!(self.phase, Phase::Exiting)
    }

    fn is_cleanup_due(&self, now: LeaseInstant) -> bool {
        self.needs_cleanup && self.is_orphan_lease_over(now)
    }

    /// Counts all heartbeat timeouts from `now`, so that a pause of the supervisor does not make
    /// the daemon appear hung.
    fn reset_timeouts(&mut self, now: LeaseInstant) {
        let Phase::Running {
            started,
            last_runtime_heartbeat,
            last_lease_heartbeat,
        } = &mut self.phase
        else {
            return;
        };

        // After the first heartbeats, `started` only measures how long the daemon has been stable.
        if last_runtime_heartbeat.is_none() || last_lease_heartbeat.is_none() {
            *started = now;
        }
        if let Some(heartbeat) = last_runtime_heartbeat {
            *heartbeat = now;
        }
        if let Some(heartbeat) = last_lease_heartbeat {
            *heartbeat = now;
        }
    }

    /// Marks all orphans as demoted, and returns a BACKUP event for each.
    fn demote_orphans(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        for mut event in take(&mut self.orphans).into_values() {
            event.kind = EventKind::Backup;
            self.demoted.insert(event.subject.clone());
            events.push(event);
        }
        events
    }

    /// Returns the threads of a running daemon that will time out first without further reports,
    /// and the time until then.
    fn next_hang(&self, now: LeaseInstant) -> Option<(HungThreads, Duration)> {
        let Phase::Running {
            started,
            last_runtime_heartbeat,
            last_lease_heartbeat,
        } = self.phase
        else {
            return None;
        };

        let remaining = |start, timeout: Duration| timeout.saturating_sub(now.since(start));
        let mut hangs = Vec::new();

        if let Some(heartbeat) = last_lease_heartbeat {
            hangs.push((HungThreads::Lease, remaining(heartbeat, HANG_TIMEOUT)));
            if !self.masters.is_empty() {
                let until_silent = remaining(heartbeat, HOLDER_TIMEOUT);
                hangs.push((
                    HungThreads::Lease,
                    until_silent.max(now.until(self.lease_end)),
                ));
            }
        }

        hangs.push(match last_runtime_heartbeat {
            Some(heartbeat) => (HungThreads::Workers, remaining(heartbeat, HANG_TIMEOUT)),
            None => (HungThreads::Main, remaining(started, START_TIMEOUT)),
        });

        // A daemon that is still starting gets less time if it delays the cleanup of the orphans.
        if last_lease_heartbeat.is_none() && self.is_cleanup_due(now) {
            hangs.push((HungThreads::Main, remaining(started, HANG_TIMEOUT)));
        }

        hangs.into_iter().min_by_key(|(_, remaining)| *remaining)
    }

    /// Turns the MASTER subjects of the running daemon into orphans.
    fn orphan_masters(&mut self) {
        let masters = take(&mut self.masters);
        self.adopt(masters.into_values(), self.lease_end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Action = Action::Start {
        rereads_config: false,
    };

    fn event(kind: EventKind) -> Event {
        Event {
            subject: Subject::Instance("web".to_owned()),
            kind,
            priority: 100,
            token: Some(7),
        }
    }

    fn demotion() -> Action {
        Action::Demote(vec![event(EventKind::Backup)])
    }

    fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::default() + Duration::from_millis(millis)
    }

    /// A ready daemon that has sent its last heartbeats at time 0.
    fn standby() -> Monitor {
        let mut monitor = Monitor::new(at(0), false);
        assert_eq!(monitor.poll(at(0)), Some(START));
        monitor.on_runtime_heartbeat(at(0));
        monitor.on_lease_heartbeat(at(0));
        monitor.on_ready();
        monitor
    }

    /// The same as MASTER, with a lease until 1000 ms.
    fn holder() -> Monitor {
        let mut monitor = standby();
        monitor.on_renewal(at(1000));
        assert_eq!(
            monitor.on_event(&event(EventKind::Master)),
            Delivery::Notify
        );
        monitor
    }

    /// Polls as the supervisor does. Returns the first action from `start` to `end`, and its time.
    fn next_action(monitor: &mut Monitor, start: u64, end: u64) -> Option<(u128, Action)> {
        let mut now = at(start);
        while at(end).reached(now) {
            if let Some(action) = monitor.poll(now) {
                return Some((now.since(at(0)).as_millis(), action));
            }
            now = now + monitor.timeout(now);
        }
        None
    }

    #[test]
    fn hung_holder_is_killed_and_demoted_when_its_lease_ends() {
        let mut monitor = holder();
        assert_eq!(
            next_action(&mut monitor, 0, 5000),
            Some((1000, Action::Kill(HungThreads::Lease)))
        );
        assert_eq!(monitor.poll(at(1000)), Some(demotion()));
        assert_eq!(
            monitor.poll(at(1000)),
            None,
            "the daemon may still hold the gate's lock"
        );
        monitor.on_exit(at(1001), Ending::Interrupted);
        assert_eq!(
            [(); 3].map(|()| monitor.poll(at(1001))),
            [Some(Action::CleanUp), Some(START), None]
        );
        assert_eq!(
            monitor.on_event(&event(EventKind::Backup)),
            Delivery::Suppress,
            "the demotion is notified twice"
        );
        assert_eq!(
            monitor.on_event(&event(EventKind::Backup)),
            Delivery::Notify
        );
    }

    #[test]
    fn responsive_daemon_handles_the_end_of_its_lease_itself() {
        let mut monitor = holder();
        for time in (0..9000).step_by(250) {
            monitor.on_lease_heartbeat(at(time));
            assert_eq!(monitor.poll(at(time + 249)), None);
        }
    }

    #[test]
    fn each_kind_of_hang_is_detected() {
        let kill = |monitor: &mut Monitor| {
            next_action(monitor, 0, 99_000).map(|(time, action)| (time / 1000, action))
        };
        assert_eq!(
            kill(&mut standby()),
            Some((10, Action::Kill(HungThreads::Lease)))
        );
        let mut monitor = Monitor::new(at(0), false);
        monitor.poll(at(0));
        assert_eq!(
            kill(&mut monitor),
            Some((60, Action::Kill(HungThreads::Main)))
        );
        let mut monitor = Monitor::new(at(0), false);
        monitor.poll(at(0));
        monitor.on_runtime_heartbeat(at(0));
        assert_eq!(
            kill(&mut monitor),
            Some((10, Action::Kill(HungThreads::Workers)))
        );
    }

    #[test]
    fn pause_of_both_processes_is_not_a_hang() {
        let mut monitor = holder();
        assert_eq!(monitor.poll(at(30_000)), None);
        assert_eq!(next_action(&mut monitor, 30_000, 30_700), None);
    }

    #[test]
    fn pause_that_ends_during_the_sleep_of_the_supervisor_is_not_a_hang() {
        for pause_end in 0..3000 {
            let mut monitor = holder();
            // The daemon needs this long to send a heartbeat after the pause.
            let heartbeat = at(pause_end + 90);

            let mut now = (at(0) + monitor.timeout(at(0))).later(at(pause_end));
            while !now.reached(heartbeat) {
                assert_eq!(monitor.poll(now), None, "pause until {pause_end} ms");
                now = now + monitor.timeout(now);
            }
        }
    }

    #[test]
    fn heartbeat_from_before_a_pause_does_not_undo_the_reset() {
        let mut monitor = holder();
        assert_eq!(monitor.poll(at(30_000)), None);
        monitor.on_lease_heartbeat(at(100));
        monitor.on_runtime_heartbeat(at(100));
        assert_eq!(monitor.poll(at(30_000)), None);
    }

    #[test]
    fn healthy_daemon_needs_at_most_two_polls_per_second() {
        for (mut monitor, renewal_interval) in [(holder(), 200), (standby(), 800)] {
            let mut now = 0;
            let mut polls = 0;
            while now < 100_000 {
                let renewal = now - now % renewal_interval;
                monitor.on_lease_heartbeat(at(renewal));
                monitor.on_renewal(at(renewal + 950));
                monitor.on_runtime_heartbeat(at(now - now % 1000));

                assert_eq!(monitor.poll(at(now)), None);
                now += u64::try_from(monitor.timeout(at(now)).as_millis()).unwrap();
                polls += 1;
            }
            assert!((100..=200).contains(&polls), "{polls}");
        }
    }

    #[test]
    fn resumed_lease_causes_no_demotion() {
        let mut monitor = holder();
        monitor.on_exit(at(100), Ending::Interrupted);
        assert_eq!(monitor.poll(at(100)), Some(START));
        monitor.on_renewal(at(3000));
        assert_eq!(
            monitor.on_event(&event(EventKind::Master)),
            Delivery::Notify
        );
        assert_eq!(next_action(&mut monitor, 100, 2900), None);
    }

    #[test]
    fn holder_that_cannot_restart_is_demoted_and_cleaned_up() {
        let mut monitor = holder();
        monitor.on_exit(at(0), Ending::Interrupted);
        assert_eq!(monitor.poll(at(0)), Some(START));
        // The lease of a new session does not cover the orphans.
        monitor.on_renewal(at(3000));
        assert_eq!(next_action(&mut monitor, 0, 5000), Some((1000, demotion())));
        monitor.on_exit(at(1000), Ending::Failed);
        assert_eq!(monitor.poll(at(1000)), Some(Action::CleanUp));
        assert_eq!(
            next_action(&mut monitor, 1000, 5000),
            Some((
                1100,
                Action::Start {
                    rereads_config: true
                }
            ))
        );
    }

    #[test]
    fn stuck_start_is_killed_if_it_may_block_the_cleanup() {
        let mut monitor = holder();
        monitor.on_exit(at(0), Ending::Interrupted);
        assert_eq!(monitor.poll(at(0)), Some(START));
        assert_eq!(next_action(&mut monitor, 0, 5000), Some((1000, demotion())));
        assert_eq!(
            next_action(&mut monitor, 1000, 11_000).unwrap().1,
            Action::Kill(HungThreads::Main)
        );
        monitor.on_exit(at(11_000), Ending::Interrupted);
        assert_eq!(monitor.poll(at(11_000)), Some(Action::CleanUp));
    }

    #[test]
    fn restart_delay_grows_and_is_reset_by_a_stable_run() {
        let mut monitor = standby();
        let mut now = 0;
        let mut delays = Vec::new();
        for run_time in [0, 0, 0, 0, 0, 0, 0, 0, 0, 10_000] {
            now += run_time;
            monitor.poll_due = at(now);
            monitor.on_exit(at(now), Ending::Interrupted);
            let started = u64::try_from(next_action(&mut monitor, now, 99_000).unwrap().0).unwrap();
            delays.push(started - now);
            now = started;
        }
        assert_eq!(delays, [0, 100, 200, 400, 800, 1600, 3200, 5000, 5000, 0]);
    }

    #[test]
    fn pause_of_the_supervisor_does_not_end_a_stable_run() {
        let mut monitor = standby();
        monitor.restart_delay = Duration::from_secs(5);

        assert_eq!(monitor.poll(at(60_000)), None);
        monitor.on_exit(at(60_001), Ending::Interrupted);
        assert_eq!(
            next_action(&mut monitor, 60_001, 99_000),
            Some((60_001, START))
        );
    }

    #[test]
    fn supervisor_demotes_before_it_exits() {
        for (is_stop_requested, ending) in [(false, Ending::Final), (true, Ending::Interrupted)] {
            let mut monitor = holder();
            if is_stop_requested {
                monitor.on_stop_request();
            }
            monitor.on_exit(at(0), ending);
            assert_eq!(
                [(); 2].map(|()| monitor.poll(at(0)).unwrap()),
                [demotion(), Action::Exit]
            );
        }
    }

    #[test]
    fn error_of_the_first_start_ends_the_supervisor_and_changes_nothing() {
        let mut monitor = Monitor::new(at(0), false);
        monitor.poll(at(0));
        monitor.on_exit(at(10), Ending::Failed);
        assert_eq!(monitor.poll(at(10)), Some(Action::Exit));
    }
}
