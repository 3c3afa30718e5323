//! `--pair tie-breaker` in a cluster of more than two members, which decides by majority instead.
//!
//! Such a cluster arises while a pair is replaced under new names. The former hosts stay members
//! until an operator removes them.

use super::client::Client;
use super::exit::Failure;
use super::output::{PLAIN, paint};
use hamesh_admin::status::report::Status;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a member that joins at the same time may need to start and get its vote.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Prints a note, or fails if absent members leave the cluster without a failover.
pub fn confirm_failover(client: &Client) -> Result<(), Failure> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        match judge(&client.summary()?) {
            Ok(note) => {
                println!("{}", paint(PLAIN, format!("note: {note}")));
                return Ok(());
            }
            Err(reason) if Instant::now() >= deadline => return Err(reason.into()),
            Err(_) => sleep(POLL_INTERVAL),
        }
    }
}

/// Returns the note, or the reason to fail.
fn judge(status: &Status) -> Result<String, String> {
    let cluster = &status.cluster;
    let mut premise = format!(
        "the cluster has {} members, and a tie-breaker applies only to two",
        status.nodes.len()
    );
    if cluster.tie_breaker.is_none() {
        premise += ", after `hamesh pair tie-breaker`";
    }

    let absent = status.nodes.iter().filter(|node| !node.reachable);
    let commands: String = absent
        .map(|node| format!("\n  hamesh node remove {}", node.name))
        .collect();
    let has_failover = cluster.quorum && cluster.single_points_of_failure.is_empty();
    if has_failover || commands.is_empty() {
        return Ok(format!(
            "{premise}. If this host replaces another, stop that one and run `hamesh node remove` \
             for it"
        ));
    }

    Err(format!(
        "this node has joined, but there is no failover: {premise}. Start the unreachable \
         members, or remove those that are gone for good:{commands}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::status::healthy_trio;

    #[test]
    fn absent_member_fails_the_command_only_without_a_failover() {
        let mut status: Status = healthy_trio();
        assert!(judge(&status).unwrap().contains("3 members"));

        status.nodes[0].reachable = false;
        assert!(judge(&status).is_ok());

        status.cluster.single_points_of_failure = vec!["lb2".to_owned()];
        let reason = judge(&status).unwrap_err();
        assert!(reason.ends_with(":\n  hamesh node remove lb1"), "{reason}");
    }

    #[test]
    fn running_members_are_never_named_for_removal() {
        let mut status: Status = healthy_trio();
        status.cluster.single_points_of_failure = vec!["lb2".to_owned()];
        assert!(judge(&status).is_ok());
    }
}
