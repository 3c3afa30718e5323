//! A grantor needs no ticks besides those at [`Grantor::next_deadline`].

use super::*;
use hamesh_state::cause::ReleaseCause;
use proptest::prelude::*;
use proptest::sample::select;

/// Each step concerns one of the three directors.
#[derive(Clone, Copy, Debug)]
enum Step {
    Commit,
    Campaign(u8),
    Report(LanReachability),
    Pin,
    Release,
    ToggleRenewals,
    ToggleLag,
    Reelect,
    Suspend,
}

fn step() -> impl Strategy<Value = Step> {
    use {LanReachability::*, Step::*};
    prop_oneof![
        Just(Commit),
        any::<u8>().prop_map(Campaign),
        select(vec![Holder, Holder, Isolated, Majority]).prop_map(Report),
        select(vec![
            Pin,
            Release,
            Release,
            ToggleRenewals,
            ToggleLag,
            Reelect,
            Suspend
        ]),
    ]
}

/// Simulates renewals and voters, and leaves proposals pending until [`Step::Commit`].
struct Driver {
    fixture: Fixture,
    renewing: [bool; 3],
    lagging: [bool; 3],
    proposals: Vec<Command>,
    ticks: usize,
}

impl Driver {
    fn new() -> Self {
        Self {
            fixture: Fixture::new(),
            renewing: [true; 3],
            lagging: [false; 3],
            proposals: Vec::new(),
            ticks: 0,
        }
    }

    fn handle(&mut self, event: Event) {
        for action in self.fixture.grantor.handle(self.fixture.now, event) {
            match action {
                Action::Propose(_, command) => self.proposals.push(command),
                Action::SendQuery(voters, SessionQuery { sid, round }) => {
                    let report = SessionReport {
                        sid,
                        round,
                        activity: self.fixture.local_activity[&sid],
                    };
                    for voter in voters.into_iter() {
                        self.handle(Event::ReportReceived(voter, report.clone()));
                    }
                }
            }
        }
    }

    fn commit(&mut self, commands: impl IntoIterator<Item = Command>) {
        commands
            .into_iter()
            .for_each(|command| self.fixture.append(command));
        self.handle(Event::Applied(
            Arc::new(self.fixture.state.clone()),
            voters(1, &[1, 2, 3]),
        ));
        let index = self.fixture.index;
        let matched = (1..)
            .map(NodeId)
            .zip(self.lagging.map(|lags| if lags { 0 } else { index }))
            .collect();
        self.handle(Event::Progress(LogProgress {
            appended: index,
            applied: index,
            matched,
        }));
    }

    fn apply(&mut self, step: Step, director: usize) {
        let (node, sid, group) = (
            NodeId(director as u64 + 1),
            self.fixture.sids[director],
            "web".to_owned(),
        );
        match step {
            Step::Commit => {
                let proposals = std::mem::take(&mut self.proposals);
                self.commit(proposals);
            }
            Step::Campaign(priority) => {
                let addresses = vec![Ipv4Addr::new(203, 0, 113, 1).into()];
                let definition = GroupDefinition {
                    family: Family::V4,
                    vrid: 1,
                    addresses,
                    zones: Vec::new(),
                };
                self.commit([Command::DeclareCandidacy {
                    sid,
                    declarations: vec![Declaration {
                        group,
                        definition,
                        priority,
                        preempt: true,
                    }],
                }]);
            }
            Step::Report(reachability) => {
                let mut reports = self.fixture.grantor.lan_reports.clone();
                reports.entry(group).or_default().insert(node, reachability);
                self.handle(Event::LanReports(reports));
            }
            Step::Pin => self.commit([Command::Pin {
                group,
                node: Some(node),
            }]),
            Step::Release => {
                let token = self.fixture.state.holder(&group).map(|grant| grant.token);
                self.commit(token.map(|token| {
                    Command::Release(vec![Release {
                        group,
                        token,
                        to: None,
                        cause: ReleaseCause::NotRequested,
                    }])
                }));
            }
            Step::ToggleRenewals => self.renewing[director] ^= true,
            Step::ToggleLag => self.lagging[director] ^= true,
            Step::Reelect => {
                self.handle(Event::LeadershipChanged(None));
                assert_eq!(
                    self.time_to_deadline(),
                    Duration::MAX,
                    "a follower needs no ticks"
                );
                self.handle(Event::LeadershipChanged(Some(LEADERSHIP)));
            }
            Step::Suspend => {
                let (with_suspend, raw) = self.fixture.now.to_parts();
                self.fixture.now = LeaseInstant::from_parts(with_suspend + TTL, raw);
            }
        }
    }

    /// Lets 10 ms pass, and ticks if the deadline has been reached.
    fn advance(&mut self) {
        let (fixture, interval) = (&mut self.fixture, Duration::from_millis(10));
        fixture.now = fixture.now + interval;
        for (director, (sid, activity)) in fixture.local_activity.iter_mut().enumerate() {
            activity.idle_time += interval;
            activity.durably_fenced = fixture
                .state
                .sessions
                .get(sid)
                .is_none_or(|session| session.is_fenced());
            if self.renewing[director] && !activity.durably_fenced && activity.idle_time >= TTL / 5
            {
                activity.idle_time = Duration::ZERO;
                if !self.lagging[director] {
                    activity.acted_index = fixture.index;
                }
            }
            activity.renewal_age = Some(activity.idle_time);
        }

        // The voters reply at once here, and their reports can require a scan.
        for _ in 0..2 {
            if self.time_to_deadline().is_zero() {
                self.ticks += 1;
                self.handle(Event::Tick(self.fixture.local_activity.clone()));
            }
        }
    }

    /// Performs `step`, and checks the deadline after each of the following `intervals`.
    fn run(&mut self, step: Step, director: usize, intervals: u32) {
        self.apply(step, director);
        for _ in 0..intervals {
            self.advance();

            let wait = self.time_to_deadline();
            assert!(!wait.is_zero(), "the deadline stays in the past");
            assert!(
                wait <= LAG_CHECK_INTERVAL || !self.has_pending_work(),
                "a deadline is missing"
            );
        }
    }

    fn time_to_deadline(&self) -> Duration {
        let now = self.fixture.now;
        self.fixture
            .grantor
            .next_deadline(now)
            .map_or(Duration::MAX, |deadline| now.until(deadline))
    }

    /// Whether an extra tick with a full scan would produce an action or change a later decision.
    fn has_pending_work(&self) -> bool {
        let Fixture {
            grantor,
            now,
            local_activity,
            ..
        } = &self.fixture;
        let preemptor = |grantor: &Grantor| {
            grantor
                .groups
                .get("web")
                .and_then(|timers| timers.preemptor)
        };
        let mut polled = grantor.clone();
        polled.schedule.request_scan(*now);
        !polled
            .handle(*now, Event::Tick(local_activity.clone()))
            .is_empty()
            || polled.responsive != grantor.responsive
            || preemptor(&polled) != preemptor(grantor)
    }
}

#[test]
fn healthy_cluster_needs_at_most_one_tick_per_renewal_interval() {
    let mut driver = Driver::new();
    driver.fixture.name_heir(2);
    (0..1000).for_each(|_| driver.advance());
    assert!(driver.ticks <= 50, "{} ticks in 10 s", driver.ticks);
    assert_eq!(driver.proposals, []);
}

#[test]
fn expire_of_a_session_that_is_not_stale_is_retried_in_time() {
    let mut driver = Driver::new();

    // The session renews once more before its Fence commits, and its Expire then stays pending.
    driver.run(Step::ToggleRenewals, 2, 45);
    driver.run(Step::Commit, 0, 115);
    driver.run(Step::ToggleRenewals, 2, 1);
    for intervals in [35, 33, 69] {
        driver.run(Step::Commit, 0, intervals);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn pending_work_has_a_deadline_that_advances(steps in prop::collection::vec((step(), 0..3usize, 0..120u32), 25)) {
        let mut driver = Driver::new();
        for (step, director, intervals) in steps {
            driver.run(step, director, intervals);
        }
    }
}
