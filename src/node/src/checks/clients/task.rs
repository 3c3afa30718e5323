//! The thread of the client checks. It sets no timer while this director has nothing to test.

use super::obstacle::find_obstacle;
use super::progress::Progress;
use crate::cluster::client_report::{ClientOutcome, ClientReport, ClientResult};
use crate::cluster::facts::CLIENT_REPORTS;
use crate::cluster::handle::ClusterHandle;
use crate::host::privsep::SupervisedAccess;
use hamesh_balancer::health::{CheckResult, check};
use hamesh_config::{Config, Disk, FileSource, TrackCheck};
use hamesh_kernel::address::is_local;
use hamesh_kernel::thread;
use hamesh_model::InstanceName;
use hamesh_state::command::FencingToken;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};

/// The time that a new holder gets to open its gate after its grant.
const START_DELAY: Duration = Duration::from_millis(100);
/// The longest wait until this director, as the previous holder, has removed the VIP.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Starts the thread, which exits when the sender of `config` is dropped. That configuration must
/// include the servers of the pools.
pub fn start(config: watch::Receiver<Arc<Config>>, cluster: ClusterHandle) -> io::Result<()> {
    let (sender, outcomes) = mpsc::unbounded_channel();
    let task = ClientTask {
        cluster,
        tests: BTreeMap::new(),
        runs: JoinSet::new(),
        sender,
        published: BTreeMap::new(),
    };
    thread::spawn("clients", move || task.run(config, outcomes)).map(drop)
}

/// One check against one holder.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct TestId {
    instance: InstanceName,
    /// The position in the instance's list.
    index: usize,
    check: TrackCheck,
    token: FencingToken,
    /// See [`find_obstacle`].
    obstacle: Option<String>,
}

struct Test {
    outcome: ClientOutcome,
    run: AbortHandle,
}

type OutcomeSender = mpsc::UnboundedSender<(TestId, ClientOutcome)>;

struct ClientTask {
    cluster: ClusterHandle,
    tests: BTreeMap<TestId, Test>,
    runs: JoinSet<()>,
    sender: OutcomeSender,
    published: BTreeMap<InstanceName, ClientReport>,
}

#[expect(
    clippy::mutable_key_type,
    reason = "the cache inside a regular expression does not affect the order"
)]
impl ClientTask {
    async fn run(
        mut self,
        mut config: watch::Receiver<Arc<Config>>,
        mut outcomes: mpsc::UnboundedReceiver<(TestId, ClientOutcome)>,
    ) {
        let mut view = self.cluster.raft.view();
        config.mark_changed();

        loop {
            tokio::select! {
                Some((id, outcome)) = outcomes.recv() => self.record(&id, outcome),
                Some(_) = self.runs.join_next() => {}
                Ok(()) = view.changed() => {
                    let current = config.borrow().clone();
                    self.update_tests(&current);
                }
                changed = config.changed() => {
                    if changed.is_err() {
                        return;
                    }

                    let current = config.borrow().clone();
                    self.update_tests(&current);
                }
            }
            self.publish();
        }
    }

    fn record(&mut self, id: &TestId, outcome: ClientOutcome) {
        if let Some(test) = self.tests.get_mut(id) {
            test.outcome = outcome;
        }
    }

    /// Starts the tests of new holders and new checks, and ends the obsolete ones.
    fn update_tests(&mut self, config: &Config) {
        let wanted = self.list_tests(config);
        for (_, test) in self.tests.extract_if(.., |id, _| !wanted.contains(id)) {
            test.run.abort();
        }

        for id in wanted {
            self.tests.entry(id).or_insert_with_key(|id| Test {
                outcome: ClientOutcome::Pending,
                run: self.runs.spawn(repeat(id.clone(), self.sender.clone())),
            });
        }
    }

    /// Lists the checks of the groups that have a holder. The holder reports them as skipped, so that
    /// the other nodes wait for its results after a move.
    fn list_tests(&self, config: &Config) -> BTreeSet<TestId> {
        let state = self.cluster.state();
        let own_addresses = LazyCell::new(|| Disk.interface_addresses());

        let mut tests = BTreeSet::new();
        for (name, instance) in &config.instances {
            let group = instance.group_name(name);
            let Some(grant) = state.holder(group) else {
                continue;
            };
            let is_holder = state.holder_node(group) == Some(self.cluster.node);

            for (index, check) in instance.client_checks.iter().enumerate() {
                let obstacle = if is_holder {
                    Some("it holds the VIP".to_owned())
                } else {
                    find_obstacle(config, name, check, &own_addresses)
                };
                tests.insert(TestId {
                    instance: name.clone(),
                    index,
                    check: check.clone(),
                    token: grant.token,
                    obstacle,
                });
            }
        }
        tests
    }

    /// Passes the reports that have changed to gossip.
    fn publish(&mut self) {
        let mut reports = BTreeMap::new();
        for (id, test) in &self.tests {
            let report = reports.entry(id.instance.clone()).or_insert(ClientReport {
                token: id.token,
                checks: Vec::new(),
            });
            report.checks.push(ClientResult {
                name: id.check.to_string(),
                outcome: test.outcome.clone(),
                has_passed: true,
            });
        }

        let gossip = &self.cluster.gossip;
        for (instance, report) in &reports {
            if self.published.remove(instance).as_ref() != Some(report) {
                CLIENT_REPORTS.publish(gossip, instance, report);
            }
        }
        for instance in self.published.keys() {
            CLIENT_REPORTS.remove(gossip, instance);
        }
        self.published = reports;
    }
}

/// Runs the test `id` until it is aborted, and sends each new outcome.
async fn repeat(id: TestId, sender: OutcomeSender) {
    if let Some(obstacle) = id.obstacle.clone() {
        sender.send((id, ClientOutcome::Skipped(obstacle))).ok();
        return;
    }

    let TrackCheck { address, check } = &id.check;
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    sleep(START_DELAY).await;
    while is_local(address.ip()) && Instant::now() < deadline {
        sleep(START_DELAY).await;
    }

    let mut progress = Progress::default();
    loop {
        let next_attempt = Instant::now() + check.interval;
        let previous = progress.outcome.clone();

        progress.record(attempt(&id.check).await, check);
        if progress.outcome != previous {
            sender.send((id.clone(), progress.outcome.clone())).ok();
        }
        sleep_until(next_attempt).await;
    }
}

async fn attempt(TrackCheck { address, check }: &TrackCheck) -> ClientOutcome {
    if is_local(address.ip()) {
        return ClientOutcome::Skipped("it has the VIP itself".to_owned());
    }

    match check::run(SupervisedAccess, *address, check).await.result {
        CheckResult::Up(_) => ClientOutcome::Passing,
        CheckResult::Down(reason) => ClientOutcome::Failing(reason),
        CheckResult::Skipped(reason) => ClientOutcome::Skipped(reason),
    }
}
