//! Runs a fence agent and interprets its result.
//!
//! A fence agent is an external program that reads or switches the power of the peer's machine,
//! for example over IPMI. It is run with `action=status` or `action=off`, and reports the result
//! in its exit code.

use crate::host::privsep;
use hamesh_config::{PowerFencingConfig, TrackScript};
use hamesh_fencing::power::Power;
use hamesh_kernel::process::{Completion, Job, Outcome, Output};
use hamesh_trust::program::hide_arguments;

/// The exit code of `action=status` for a machine that is off.
const OFF_EXIT_CODE: i32 = 2;
/// The text that `action=status` prints for a machine that is off.
///
/// It is required in addition to [`OFF_EXIT_CODE`], because script interpreters exit with the same
/// code after a syntax error.
const OFF_OUTPUT: &str = "Status: OFF";
/// The word at the start of a captured output whose beginning was cut off.
const TRUNCATION_MARK: char = '…';

/// A failed run of the agent. The message is safe to show to any user.
#[derive(Debug, thiserror::Error)]
#[error("{fault}")]
pub struct AgentError {
    pub fault: AgentFault,
    /// The end of the agent's output, with the configured secrets masked. It is not part of the
    /// message, and may only be logged or shown to root.
    pub output: String,
}

/// The way in which a run of the agent has failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AgentFault {
    /// The agent could not be run, or its exit code does not indicate success.
    #[error("{command} failed for action={action}: {cause}")]
    Failed {
        command: String,
        action: &'static str,
        cause: Outcome,
    },
    /// This command has the exit code for "off", which a syntax error has too, but not the output.
    #[error(
        "{0} exits with {OFF_EXIT_CODE} for action=status, but does not print `{OFF_OUTPUT}`. \
         Both are required for a machine that is off"
    )]
    OffUnconfirmed(String),
    /// This command succeeded for `action=off`, but `action=status` then reported power on.
    #[error("{0} reports success, but the power is still on")]
    StillOn(String),
    #[error("the agent reports the running peer as off")]
    RunningPeerOff,
}

impl AgentError {
    /// Describes a failed run of `script`, and masks the secrets of `config` in its output.
    fn new(
        config: &PowerFencingConfig,
        script: &TrackScript,
        action: &'static str,
        failure: Completion,
    ) -> Self {
        Self {
            output: redact(failure.output.expose(), &config.secrets),
            fault: AgentFault::Failed {
                command: describe(script),
                action,
                cause: failure.outcome,
            },
        }
    }
}

/// Names the agent of `script`. Its arguments are private, because they can contain a password.
pub fn describe(script: &TrackScript) -> String {
    hide_arguments(&script.command.to_string())
}

/// Reads the power state of the peer.
pub async fn read_power(config: &PowerFencingConfig) -> Result<Power, AgentError> {
    let completion = run(&config.status).await;
    match completion.outcome {
        Outcome::Exited(0) => Ok(Power::On),
        Outcome::Exited(OFF_EXIT_CODE) if completion.output.contains(OFF_OUTPUT) => Ok(Power::Off),
        Outcome::Exited(OFF_EXIT_CODE) => Err(AgentError {
            fault: AgentFault::OffUnconfirmed(describe(&config.status)),
            output: redact(completion.output.expose(), &config.secrets),
        }),
        Outcome::Exited(_) | Outcome::Aborted(_) | Outcome::NotStarted(_) => Err(AgentError::new(
            config,
            &config.status,
            "status",
            completion,
        )),
    }
}

/// Powers off the peer. Succeeds if the agent then reports the power as off.
///
/// The result of `action=off` proves nothing: a program that ignores its input succeeds, and an
/// agent can fail or hang after it has cut the power. It only explains a failure.
pub async fn power_off(config: &PowerFencingConfig) -> Result<(), AgentError> {
    let completion = run(&config.off).await;
    let has_failed = !matches!(completion.outcome, Outcome::Exited(0));

    match read_power(config).await {
        Ok(Power::Off) => Ok(()),
        Ok(Power::On) | Err(_) if has_failed => {
            Err(AgentError::new(config, &config.off, "off", completion))
        }
        Ok(Power::On) => Err(AgentError {
            fault: AgentFault::StillOn(describe(&config.off)),
            output: String::new(),
        }),
        Err(error) => Err(error),
    }
}

/// Runs the agent through the supervisor, and captures its output.
async fn run(script: &TrackScript) -> Completion {
    let job = Job {
        // If the supervisor is killed, the agent must die too. It could otherwise power off a peer
        // that has reconnected in the meantime.
        dies_with_parent: true,
        ..Job::new(script.command.clone(), script.timeout, Output::Capture)
    };

    privsep::run_script(job).await
}

/// Replaces each word of `output` that contains a word of one of the `secrets` with `***`.
///
/// Secrets can appear in the output because agents print unknown options with their values.
fn redact(output: &str, secrets: &[String]) -> String {
    let secret_words: Vec<_> = secrets
        .iter()
        .flat_map(|secret| secret.split_whitespace())
        .collect();

    let mut words = output.split_whitespace();
    if output.starts_with(TRUNCATION_MARK) {
        // The cut may have split a secret, whose remainder would not be recognised. Drop the mark
        // and the word that follows it.
        words.next();
        words.next();
    }

    let mut redacted = Vec::new();
    for word in words {
        let is_secret = secret_words.iter().any(|secret| word.contains(secret));
        redacted.push(if is_secret { "***" } else { word });
    }

    redacted.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_config::ScriptCommand;
    use std::assert_matches;
    use std::time::Duration;

    fn agent(script: &str) -> PowerFencingConfig {
        let (command, timeout) = (
            ScriptCommand::new(["/bin/sh", "-c", script]),
            Duration::from_mins(1),
        );
        let status = TrackScript {
            command,
            interval: timeout,
            timeout,
            rise: 1,
            fall: 1,
            init_fail: false,
        };
        let secrets = vec!["open sesame".to_owned()];
        PowerFencingConfig {
            peer: "lb2".into(),
            delay: Duration::ZERO,
            off: status.clone(),
            status,
            secrets,
        }
    }

    #[tokio::test]
    async fn off_needs_both_the_exit_code_and_the_output() {
        assert_eq!(
            read_power(&agent("echo Status: OFF; exit 2"))
                .await
                .unwrap(),
            Power::Off
        );
        assert_matches!(
            read_power(&agent("syntax error ("))
                .await
                .unwrap_err()
                .fault,
            AgentFault::OffUnconfirmed(_)
        );
        assert!(
            read_power(&agent("echo Status: OFF; exit 1"))
                .await
                .is_err()
        );
        assert_matches!(
            power_off(&agent("exit 0")).await.unwrap_err().fault,
            AgentFault::StillOn(_)
        );
    }

    #[tokio::test]
    async fn power_state_alone_decides_whether_the_peer_is_off() {
        const FAILS: &str = "exit 1";
        const HANGS: &str = "exec sleep 60";
        const REPORTS_OFF: &str = "echo Status: OFF; exit 2";
        let failed_action = async |off: &str, status: &str| {
            let mut config = agent(status);
            config.off = agent(off).off;
            if off == HANGS {
                config.off.timeout = Duration::from_millis(50);
            }

            match power_off(&config).await.map_err(|error| error.fault) {
                Ok(()) => None,
                Err(AgentFault::Failed { action, .. }) => Some(action),
                Err(error) => panic!("{error}"),
            }
        };

        for off in [FAILS, HANGS] {
            assert_eq!(failed_action(off, REPORTS_OFF).await, None);
            assert_eq!(failed_action(off, "exit 0").await, Some("off"));
            assert_eq!(failed_action(off, FAILS).await, Some("off"));
        }
        assert_eq!(failed_action("exit 0", FAILS).await, Some("status"));
    }

    #[tokio::test]
    async fn runs_that_differ_only_in_their_output_have_the_same_fault() {
        let config = agent("echo $$; exit 1");
        let first = read_power(&config).await.unwrap_err();
        let second = read_power(&config).await.unwrap_err();

        assert_ne!(first.output, second.output);
        assert_eq!(first.fault, second.fault);
    }

    #[tokio::test]
    async fn secrets_are_removed_from_the_output() {
        let error = read_power(&agent("echo unknown: pasword=open sesame; exit 1"))
            .await
            .unwrap_err();
        assert_eq!(error.output, "unknown: *** ***");
        assert_eq!(redact("… same is wrong", &agent("").secrets), "is wrong");
    }
}
