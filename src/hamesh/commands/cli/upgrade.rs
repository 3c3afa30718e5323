//! `hamesh upgrade`: restarts the daemon in place, and waits for the result. Also finalizes an
//! upgrade.

use super::client::Client;
use super::exit::{ErrorCode, Failure};
use super::options::DaemonOptions;
use crate::admin::api::command::AdminCommand;
use crate::admin::status::report::Status;
use std::thread::sleep;
use std::time::{Duration, Instant};

const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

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
        println!("{}", client.call(&AdminCommand::FinalizeUpgrade)?);
        return Ok(());
    }

    let before = client.summary()?;
    client.call(&AdminCommand::Upgrade)?;
    let after = wait_for_restart(&client, &before, before.cluster.quorum)?;

    println!(
        "{} has restarted with version {} (previously {})",
        after.node, after.version, before.version
    );
    Ok(())
}

/// Waits until a later process than that of `before` responds and, if `needs_quorum`, has
/// registered with the cluster.
pub fn wait_for_restart(
    client: &Client,
    before: &Status,
    needs_quorum: bool,
) -> Result<Status, Failure> {
    let deadline = Instant::now() + RESTART_TIMEOUT;

    loop {
        let (code, problem) = match client.summary() {
            Err(_) => (
                ErrorCode::DaemonUnreachable,
                "the restarted daemon does not respond",
            ),
            Ok(status) if status.incarnation == before.incarnation => {
                (ErrorCode::Failed, "the daemon did not restart")
            }
            Ok(status) if needs_quorum && !is_registered(&status) => {
                (ErrorCode::NoQuorum, "the restarted daemon has no quorum")
            }
            Ok(status) => return Ok(status),
        };

        if Instant::now() >= deadline {
            return Err(Failure::new(
                code,
                format!("{problem}. See `journalctl -u hamesh`"),
            ));
        }
        sleep(POLL_INTERVAL);
    }
}

fn is_registered(status: &Status) -> bool {
    let mut nodes = status.nodes.iter();
    status.cluster.quorum
        && nodes.any(|node| node.name == status.node && node.incarnation == status.incarnation)
}
