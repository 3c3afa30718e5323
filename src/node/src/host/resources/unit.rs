//! Reads the state of a systemd unit from the output of `systemctl show`.

use super::command::{Description, ErrorClass, Outcome};
use std::collections::BTreeMap;
use std::time::Duration;

/// Added to a unit's own timeouts, so that systemd can kill its processes and report the result.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(5);

/// The properties that the check of [`hamesh_config::Agent::unit`] prints; see
/// org.freedesktop.systemd1(5).
pub(super) struct UnitProperties<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> UnitProperties<'a> {
    pub fn parse(output: &'a str) -> Self {
        let lines = output.lines();
        Self(lines.filter_map(|line| line.split_once('=')).collect())
    }

    fn get(&self, name: &str) -> &'a str {
        self.0.get(name).copied().unwrap_or_default()
    }

    /// The result of a check.
    pub fn outcome(&self, unit: &str) -> Outcome {
        let state = self.get("ActiveState");
        let description = format!("the unit is {state}");

        match state {
            "active" | "reloading" | "refreshing" => Outcome::Success,
            "inactive" | "failed" => {
                if let Some(error) = self.load_error(unit) {
                    Outcome::Error(ErrorClass::Hard, error)
                } else if self.has_job() {
                    Outcome::Changing(format!("{description}, and waits for other units"))
                } else {
                    Outcome::NotRunning(description)
                }
            }
            "activating" | "deactivating" | "maintenance" => Outcome::Changing(description),
            _ => Outcome::Error(ErrorClass::Soft, format!("unknown unit state `{state}`")),
        }
    }

    /// Why systemd cannot start the unit.
    pub fn load_error(&self, unit: &str) -> Option<String> {
        match self.get("LoadState") {
            "" | "loaded" => None,
            "not-found" => Some(format!("the unit {unit} does not exist")),
            state => Some(format!("the unit {unit} cannot be loaded ({state})")),
        }
    }

    pub fn description(&self) -> Description {
        let start_timeout = self.timeout("TimeoutStartUSec");
        let stop_timeout = self.timeout("TimeoutStopUSec");

        // No timeout of this unit applies while its job waits for other units.
        let current_timeout = match self.get("ActiveState") {
            "activating" => start_timeout,
            "deactivating" => stop_timeout,
            _ => None,
        };

        Description {
            start_timeout,
            check_timeout: None,
            stop_timeout,
            is_enabled: self.get("UnitFileState") == "enabled",
            restart_count: self.get("NRestarts").parse().unwrap_or_default(),
            has_job: self.has_job(),
            has_timed_job: self.has_job() && current_timeout.is_some(),
        }
    }

    fn has_job(&self) -> bool {
        !self.get("Job").is_empty()
    }

    /// Returns `None` for `infinity`. Mounts, sockets and swap devices have only one timeout.
    fn timeout(&self, name: &str) -> Option<Duration> {
        let text = self.0.get(name).or(self.0.get("TimeoutUSec"))?;
        let timeout = humantime::parse_duration(text).ok()?;
        (!timeout.is_zero()).then_some(timeout + TIMEOUT_MARGIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;

    fn outcome(output: &str) -> Outcome {
        UnitProperties::parse(output).outcome("app.service")
    }

    #[test]
    fn unit_that_starts_or_waits_to_start_is_not_stopped() {
        for output in [
            "ActiveState=activating\nJob=12",
            "ActiveState=inactive\nJob=12",
            "ActiveState=deactivating\nJob=",
        ] {
            assert_matches!(outcome(output), Outcome::Changing(_), "{output}");
        }

        let stopped = outcome("LoadState=loaded\nActiveState=failed\nJob=");
        assert_matches!(stopped, Outcome::NotRunning(_));
    }

    #[test]
    fn missing_unit_is_a_hard_error_unless_it_runs() {
        let missing = outcome("LoadState=not-found\nActiveState=inactive");
        assert_matches!(missing, Outcome::Error(ErrorClass::Hard, _));

        let deleted = outcome("LoadState=not-found\nActiveState=active");
        assert_eq!(deleted, Outcome::Success);
    }

    #[test]
    fn job_is_timed_only_while_a_finite_timeout_applies() {
        for (state, is_timed) in [
            ("ActiveState=deactivating\nJob=12", true),
            ("ActiveState=deactivating\nJob=", false),
            ("ActiveState=activating\nJob=12", false),
            ("ActiveState=active\nJob=12", false),
        ] {
            let output = format!("{state}\nTimeoutStartUSec=infinity\nTimeoutStopUSec=4s");
            let description = UnitProperties::parse(&output).description();
            assert_eq!(description.has_timed_job, is_timed, "{state}");
        }
    }

    #[test]
    fn only_finite_timeouts_are_used() {
        let describe = |output| UnitProperties::parse(output).description();

        let service = describe("TimeoutStartUSec=infinity\nTimeoutStopUSec=1min 30s");
        assert_eq!(service.start_timeout, None);
        assert_eq!(service.stop_timeout, Some(Duration::from_secs(95)));

        let mount = describe("TimeoutUSec=1.500000s");
        assert_eq!(mount.stop_timeout, Some(Duration::from_millis(6500)));
    }
}
