//! `hamesh reload` and `hamesh upgrade`, which both wait for the result of a restart in place.
//!
//! `hamesh upgrade --finalize` instead switches the cluster to the formats of this version.

use super::client::Client;
use super::exit::{ErrorCode, Failure};
use super::options::DaemonOptions;
use super::output::{PLAIN, paint};
use hamesh_admin::api::command::AdminCommand;
use hamesh_admin::status::report::Status;
use hamesh_model::text::single_line;
use std::thread::sleep;
use std::time::{Duration, Instant};

const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The condition under which a restart counts as complete.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RestartGoal {
    /// The new process responds.
    Responding,
    /// The new process also has a quorum, and has registered with the cluster.
    Registered,
}

#[derive(clap::Args)]
pub struct ReloadOptions {
    /// Reload although a test predicts a fault or an outage.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    daemon: DaemonOptions,
}

impl ReloadOptions {
    pub fn run(&self) -> Result<(), Failure> {
        let command = if self.force {
            AdminCommand::ForceReload
        } else {
            AdminCommand::Reload
        };
        reload(&self.daemon.client()?, &command)
    }
}

#[derive(clap::Args)]
pub struct UpgradeOptions {
    /// Do not restart, but switch the whole cluster to this version's formats. This rules out a
    /// downgrade.
    #[arg(long)]
    finalize: bool,
    #[command(flatten)]
    daemon: DaemonOptions,
}

pub fn run(options: &UpgradeOptions) -> Result<(), Failure> {
    let client = options.daemon.client()?;
    if options.finalize {
        return client.execute(&AdminCommand::FinalizeUpgrade);
    }

    let before = client.summary()?;
    client.call(&AdminCommand::Upgrade)?;
    complete_restart(&client, &before)
}

/// Sends the reload `command`, and prints the result. Returns after any restart in place.
pub fn reload(client: &Client, command: &AdminCommand) -> Result<(), Failure> {
    let before = client.summary()?;
    let response = client.submit(command)?;
    println!("{}", paint(PLAIN, &response.output));

    if response.restarting {
        complete_restart(client, &before)?;
    }
    Ok(())
}

/// Waits until the process that reported `before` has restarted in place, and prints the result.
fn complete_restart(client: &Client, before: &Status) -> Result<(), Failure> {
    // A node that had no quorum cannot be expected to have one after the restart.
    let goal = if before.cluster.quorum {
        RestartGoal::Registered
    } else {
        RestartGoal::Responding
    };
    let after = wait_for_restart(client, before, goal)?;

    let result = format!(
        "{} has restarted with version {} (previously {})",
        after.node, after.version, before.version
    );
    println!("{}", single_line(&result));
    Ok(())
}

/// Waits until a new process has replaced the one that reported `before`, and has reached `goal`.
pub fn wait_for_restart(
    client: &Client,
    before: &Status,
    goal: RestartGoal,
) -> Result<Status, Failure> {
    let deadline = Instant::now() + RESTART_TIMEOUT;

    loop {
        let (code, problem) = match client.summary() {
            Err(_) => (
                ErrorCode::DaemonUnreachable,
                "the restarted daemon does not respond. See `journalctl -u hamesh`",
            ),
            Ok(status) if status.incarnation == before.incarnation => (
                ErrorCode::Failed,
                "the daemon did not restart. See `journalctl -u hamesh`",
            ),
            Ok(status) if goal == RestartGoal::Registered && !is_registered(&status) => (
                ErrorCode::NoQuorum,
                "the restarted daemon has no quorum. `hamesh status` shows why",
            ),
            Ok(status) => return Ok(status),
        };

        if Instant::now() >= deadline {
            return Err(Failure::new(code, problem));
        }
        sleep(POLL_INTERVAL);
    }
}

/// Whether the node has a quorum, and the replicated state lists its running process.
fn is_registered(status: &Status) -> bool {
    let mut nodes = status.nodes.iter();
    status.cluster.quorum
        && nodes.any(|node| node.name == status.node && node.incarnation == status.incarnation)
}
