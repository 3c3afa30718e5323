//! Tests the tracked objects and interfaces that a new configuration adds.

use super::preflight::{Outcome, PREFLIGHT_TIMEOUT, run_check};
use hamesh_balancer::health::check::local::match_processes;
use hamesh_config::{Config, TrackTarget};
use hamesh_kernel::link;
use hamesh_model::link::Link;
use hamesh_node::checks::track::{TrackState, read_value};
use hamesh_node::host::privsep::SupervisedAccess;
use std::collections::BTreeMap;
use std::path::Path;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// The result of testing a tracked object that does not run yet.
#[derive(Debug)]
pub struct TestedTracker {
    pub state: TrackState,
    /// Describes the state, for the case that it causes FAULT.
    pub reason: String,
}

impl From<Outcome> for TestedTracker {
    fn from(outcome: Outcome) -> Self {
        Self {
            state: TrackState::up_if(outcome.is_ok()),
            reason: outcome
                .err()
                .unwrap_or_else(|| "a tracker with `reverse` is up".to_owned()),
        }
    }
}

/// The present state of an interface.
pub struct TestedInterface {
    name: String,
    /// `None` if the interface does not exist.
    link: Option<Link>,
}

impl TestedInterface {
    /// Describes the interface if it is missing, or if `is_usable` rejects it.
    pub fn find_fault(&self, is_usable: impl FnOnce(&Link) -> bool) -> Option<String> {
        let state = match &self.link {
            None => "does not exist",
            Some(link) if is_usable(link) => return None,
            Some(link) if link.up => "has no source address for advertisements",
            Some(_) => "is down",
        };

        Some(format!("interface {} {state}", self.name))
    }
}

/// Tests one tracked object. Returns `None` if a single attempt cannot predict its state.
pub async fn test_tracker(
    new: &Config,
    target: &TrackTarget,
    scripts: &BTreeMap<String, Outcome>,
) -> Option<TestedTracker> {
    let outcome = match target {
        TrackTarget::Interface(name) => {
            Err(test_interface(name).await?.find_fault(|link| link.up)?)
        }
        TrackTarget::Script(name) => {
            let outcome = scripts.get(name)?.clone();
            outcome.map_err(|reason| format!("script {name} fails: {reason}"))
        }
        TrackTarget::Process(process) => {
            let pids = match_processes(SupervisedAccess, process, &[]).await.ok()?;
            if pids.len() >= process.min_count as usize {
                return None;
            }
            Err(format!("process {process} is not running"))
        }
        TrackTarget::Check(tracked) => {
            let outcome = run_check(tracked.address, &tracked.check).await?;
            outcome.map_err(|reason| format!("check {tracked} fails: {reason}"))
        }
        TrackTarget::File(path) => return test_file(new, path).await,
        TrackTarget::Bfd(_) | TrackTarget::Service(_) => return None,
    };

    Some(outcome.into())
}

/// Reads the interface `name`. Returns `None` if the kernel cannot be queried.
pub async fn test_interface(name: &str) -> Option<TestedInterface> {
    let (links, _) = link::connect().ok()?;
    let link = links.get(name, &[]).await.ok()?;
    Some(TestedInterface {
        name: name.to_owned(),
        link,
    })
}

/// Predicts the value of a tracked file. The supervisor opens no file for a proposed configuration,
/// so the result is `None` if only root can read it.
async fn test_file(new: &Config, path: &Path) -> Option<TestedTracker> {
    let init = new.statics.files.get(path).copied();
    let file = path.to_owned();
    let read = spawn_blocking(move || match init {
        Some(init) if init.overwrite || !file.exists() => Some(init.initial_value.into()),
        Some(_) | None => read_value(&file).ok()?,
    });
    let value = timeout(PREFLIGHT_TIMEOUT, read).await.ok()?.ok()??;

    Some(TestedTracker {
        state: TrackState::Value(value),
        reason: format!("file {} is {value}", path.display()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_config::FileInit;
    use hamesh_testing::resolve_config;

    #[tokio::test]
    async fn new_tracked_file_is_read_unless_the_configuration_overwrites_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let state_under = async |config: &Config| test_file(config, &path).await.unwrap().state;

        let mut config = Config::clone(&resolve_config(""));
        assert_eq!(state_under(&config).await, TrackState::Value(0));

        std::fs::write(&path, "1").unwrap();
        assert_eq!(state_under(&config).await, TrackState::Value(1));

        for (overwrite, expected) in [(false, 1), (true, 2)] {
            let init = FileInit {
                initial_value: 2,
                overwrite,
            };
            config.statics.files.insert(path.clone(), init);
            assert_eq!(state_under(&config).await, TrackState::Value(expected));
        }
    }
}
