//! Runs a fence agent and interprets its result.

use crate::host::privsep;
use hamesh_config::{PowerFencingConfig, TrackScript};
use hamesh_fencing::power::Power;
use hamesh_kernel::process::{Completion, Job, Outcome, Output};

/// The exit code of `action=status` for a machine that is off. Interpreters use it for syntax
/// errors too.
const OFF_EXIT_CODE: i32 = 2;
const OFF_OUTPUT: &str = "Status: OFF";

/// A failed run of the agent. The message is safe to show to any user.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("{command} failed for action={action}: {cause}")]
    Failed {
        command: String,
        action: &'static str,
        cause: Outcome,
        /// The end of the agent's output, without the configured secrets. Only for the log and for
        /// root.
        output: String,
    },
    #[error("{0} reports success, but the power is still on")]
    StillOn(String),
}

impl AgentError {
    pub fn output(&self) -> &str {
        match self {
            Self::Failed { output, .. } => output,
            Self::StillOn(_) => "",
        }
    }

    fn new(
        config: &PowerFencingConfig,
        script: &TrackScript,
        action: &'static str,
        failure: Completion,
    ) -> Self {
        let output = redact(&failure.output, &config.secrets);
        Self::Failed {
            command: script.command.to_string(),
            action,
            cause: failure.outcome,
            output,
        }
    }
}

/// Reads the power state of the peer.
pub async fn read_power(config: &PowerFencingConfig) -> Result<Power, AgentError> {
    let completion = run(&config.status).await;
    match completion.outcome {
        Outcome::Exited(0) => Ok(Power::On),
        Outcome::Exited(OFF_EXIT_CODE) if completion.output.contains(OFF_OUTPUT) => Ok(Power::Off),
        Outcome::Exited(_) | Outcome::Aborted(_) | Outcome::NotStarted(_) => Err(AgentError::new(
            config,
            &config.status,
            "status",
            completion,
        )),
    }
}

/// Powers off the peer. Exit code 0 is not enough, because a program that ignores its input also
/// returns it.
pub async fn power_off(config: &PowerFencingConfig) -> Result<(), AgentError> {
    let completion = run(&config.off).await;
    if !matches!(completion.outcome, Outcome::Exited(0)) {
        return Err(AgentError::new(config, &config.off, "off", completion));
    }

    match read_power(config).await? {
        Power::Off => Ok(()),
        Power::On => Err(AgentError::StillOn(config.off.command.to_string())),
    }
}

async fn run(script: &TrackScript) -> Completion {
    let job = Job::new(script.command.clone(), script.timeout, Output::Capture);
    // An agent that outlived a killed supervisor could power off a peer that has reconnected since.
    privsep::run_script(Job {
        dies_with_parent: true,
        ..job
    })
    .await
}

/// Agents repeat options that they do not know, with their values.
fn redact(output: &str, secrets: &[String]) -> String {
    // The first word of a truncated output may be the end of a secret.
    let skipped = if output.starts_with('…') { 2 } else { 0 };
    let parts: Vec<_> = secrets
        .iter()
        .flat_map(|secret| secret.split_whitespace())
        .collect();
    let is_secret = |word: &str| parts.iter().any(|part| word.contains(part));

    let words: Vec<_> = output
        .split_whitespace()
        .skip(skipped)
        .map(|word| if is_secret(word) { "***" } else { word })
        .collect();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_config::ScriptCommand;
    use std::time::Duration;

    fn agent(script: &str) -> PowerFencingConfig {
        let (command, timeout) = (
            ScriptCommand::new(["/bin/sh", "-c", script]),
            Duration::from_secs(60),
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
        assert!(read_power(&agent("syntax error (")).await.is_err());
        assert!(
            read_power(&agent("echo Status: OFF; exit 1"))
                .await
                .is_err()
        );
        assert!(matches!(
            power_off(&agent("exit 0")).await,
            Err(AgentError::StillOn(_))
        ));
    }

    #[tokio::test]
    async fn secrets_are_removed_from_the_output() {
        let error = read_power(&agent("echo unknown: pasword=open sesame; exit 1"))
            .await
            .unwrap_err();
        assert_eq!(error.output(), "unknown: *** ***");
        assert_eq!(redact("… same is wrong", &agent("").secrets), "is wrong");
    }
}
