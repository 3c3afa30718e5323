//! The results of the tests of a configuration, and the table of what each command does with them.
//!
//! The tests are in the module `assessment` of `hamesh_admin`.

use derive_more::Display;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

/// Who assesses a configuration. These are the columns of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Assessor {
    /// `hamesh config check`
    Check,
    /// `hamesh doctor`, where a refusal is a failed check.
    Doctor,
    /// `hamesh init`
    Init,
    /// `hamesh migrate`
    Migrate,
    /// `hamesh reload` on a node with only TOML files.
    Reload,
    /// `hamesh reload` on a node with a `keepalived.conf`.
    KeepalivedReload,
    /// `hamesh config apply`
    Apply,
    /// `hamesh status`, where a warning degrades the health.
    Status,
}

/// What a command does with a finding. A reload and `config apply` consider only new findings.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq)]
#[display(rename_all = "lowercase")]
pub enum Verdict {
    /// The command fails.
    Refuse,
    /// The command fails without `--force`, and otherwise warns.
    Force,
    /// The command prints the finding.
    Warn,
    /// The command does not run the test.
    Skip,
}

/// Defines [`Code`], with one [`Verdict`] for each [`Assessor`].
macro_rules! table {
    ($($code:ident: $($verdict:ident)+;)+) => {
        /// The kind of a [`Finding`]. The manual's copy of the table describes each.
        #[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[display(rename_all = "snake_case")]
        #[expect(missing_docs, reason = "the manual describes the variants")]
        pub enum Code {
            $($code,)+
        }

        /// The rows, in the order of [`Code`].
        const TABLE: &[(Code, [Verdict; 8])] = &[$((Code::$code, [$(Verdict::$verdict),+]),)+];
    };
}

table! {
    //                       check  doctor init   migrate reload keepalived apply  status
    MisreadText:             Refuse Warn   Refuse Refuse  Refuse Refuse     Refuse Skip;
    UnportableScript:        Warn   Warn   Skip   Refuse  Skip   Skip       Skip   Skip;
    UnreadableAddress:       Warn   Warn   Warn   Warn    Skip   Warn       Warn   Warn;
    IgnoredScript:           Warn   Warn   Warn   Warn    Skip   Warn       Warn   Warn;
    ReservedCharacter:       Warn   Warn   Force  Warn    Force  Warn       Force  Skip;
    CheckOfOwnAddress:       Warn   Refuse Force  Warn    Force  Force      Force  Warn;
    UncheckedService:        Skip   Skip   Skip   Skip    Skip   Skip       Force  Skip;
    UnsynchronisableServer:  Warn   Warn   Skip   Warn    Force  Warn       Force  Skip;
    TooManyDevices:          Refuse Skip   Skip   Skip    Refuse Refuse     Refuse Skip;

    MissingInterface:        Warn   Refuse Skip   Refuse  Skip   Skip       Skip   Skip;
    MissingOtherInterface:   Warn   Refuse Skip   Warn    Skip   Skip       Skip   Skip;
    InterfaceDown:           Skip   Refuse Skip   Skip    Skip   Skip       Skip   Skip;
    TrackedCable:            Warn   Warn   Skip   Skip    Skip   Skip       Skip   Warn;
    ScriptCannotRun:         Warn   Refuse Force  Warn    Force  Warn       Force  Warn;
    ScriptNotTested:         Skip   Warn   Skip   Skip    Skip   Skip       Skip   Skip;
    InsecureScript:          Skip   Warn   Skip   Force   Skip   Skip       Skip   Skip;
    UnusableResource:        Warn   Refuse Skip   Warn    Skip   Skip       Skip   Skip;
    RiskyResource:           Warn   Skip   Skip   Warn    Skip   Skip       Skip   Skip;
    UnreadableMailPassword:  Warn   Warn   Skip   Skip    Skip   Skip       Skip   Skip;
    BlockedServer:           Refuse Warn   Skip   Refuse  Force  Skip       Force  Warn;
    ShortPrefix:             Skip   Skip   Skip   Skip    Force  Skip       Force  Skip;

    IncompleteFile:          Skip   Skip   Skip   Skip    Refuse Refuse     Refuse Skip;
    AccidentalRemoval:       Skip   Skip   Skip   Skip    Skip   Force      Skip   Skip;
    EntersFault:             Skip   Skip   Skip   Skip    Force  Force      Warn   Skip;
    NoHealthyServer:         Skip   Skip   Skip   Skip    Force  Skip       Force  Skip;
    LastServer:              Skip   Skip   Skip   Skip    Force  Skip       Force  Skip;
    AddressInUse:            Skip   Skip   Skip   Skip    Force  Skip       Force  Skip;
    FailingClientCheck:      Skip   Skip   Skip   Skip    Skip   Skip       Force  Skip;
    LongInterruption:        Skip   Skip   Skip   Skip    Force  Skip       Force  Skip;
    BriefInterruption:       Skip   Skip   Skip   Skip    Skip   Skip       Warn   Skip;
    DroppedAddress:          Skip   Skip   Skip   Skip    Skip   Skip       Force  Skip;
    DroppedService:          Skip   Skip   Skip   Skip    Skip   Skip       Force  Skip;
    IncompatibleRouter:      Skip   Skip   Skip   Skip    Skip   Skip       Warn   Skip;
    NoCandidate:             Skip   Skip   Skip   Skip    Force  Force      Skip   Skip;

    BrokenBlock:             Warn   Warn   Warn   Warn    Skip   Warn       Skip   Warn;
    OtherWarning:            Warn   Warn   Skip   Warn    Warn   Warn       Skip   Skip;
}

impl Code {
    /// Whether the finding is also one of the configuration's warnings, with a place in a file.
    pub fn is_from_parser(self) -> bool {
        [
            Self::MisreadText,
            Self::UnportableScript,
            Self::UnreadableAddress,
            Self::IgnoredScript,
            Self::UnsynchronisableServer,
            Self::BrokenBlock,
            Self::OtherWarning,
        ]
        .contains(&self)
    }
}

impl Assessor {
    /// Looks up the table.
    pub fn verdict(self, code: Code) -> Verdict {
        TABLE[code as usize].1[self as usize]
    }

    /// Whether the test for `code` runs.
    pub fn tests(self, code: Code) -> bool {
        self.verdict(code) != Verdict::Skip
    }

    /// Whether a test runs that can find any of `codes`.
    pub fn tests_any(self, codes: &[Code]) -> bool {
        codes.iter().any(|&code| self.tests(code))
    }

    /// Sorts `findings` by their verdicts.
    pub fn decide(self, findings: Vec<Finding>, force: bool) -> Decision {
        let mut decision = Decision::default();
        for finding in findings {
            match self.verdict(finding.code) {
                Verdict::Refuse => decision.errors.push(finding),
                Verdict::Force if !force => decision.risks.push(finding),
                Verdict::Force | Verdict::Warn => decision.warnings.push(finding),
                Verdict::Skip => {}
            }
        }
        decision
    }
}

/// The result of [`Assessor::decide`].
#[derive(Debug, Default)]
pub struct Decision {
    /// The findings that always stop the command.
    pub errors: Vec<Finding>,
    /// The findings that stop it, because it lacks `--force`.
    pub risks: Vec<Finding>,
    /// The findings that it only prints.
    pub warnings: Vec<Finding>,
}

impl Decision {
    /// Returns the reason to refuse even with `--force`, if there is one.
    pub fn error(&self) -> Option<String> {
        join_lines(&self.errors)
    }

    /// Returns the reason to refuse, if there is one. `forced` is the command that overrides a risk.
    pub fn refusal(&self, forced: &str) -> Option<String> {
        self.error().or_else(|| {
            let risks = join_lines(&self.risks)?;
            Some(format!("{risks}. Correct the file, or use `{forced}`"))
        })
    }
}

fn join_lines(findings: &[Finding]) -> Option<String> {
    let lines: Vec<_> = findings.iter().map(ToString::to_string).collect();
    (!lines.is_empty()).then(|| lines.join("\n"))
}

/// A reason why a configuration may not work. `Display` gives the message and the advice.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Finding {
    /// The kind.
    pub code: Code,
    /// Distinguishes findings of one kind, such as by the path of a script. It is never shown, and
    /// stays the same when other parts of the file change.
    subject: String,
    /// The fault, as a sentence without a full stop.
    pub message: String,
    /// The next step, as a sentence without a full stop.
    pub advice: Option<String>,
    /// A shell command that carries out the advice.
    pub command: Option<String>,
}

impl Finding {
    /// A finding without advice.
    pub fn new(code: Code, subject: impl ToString, message: impl ToString) -> Self {
        Self {
            code,
            subject: subject.to_string(),
            message: message.to_string(),
            advice: None,
            command: None,
        }
    }

    /// The line that a command prints if it only warns.
    pub fn to_warning(&self) -> String {
        // A parser's message has its severity.
        if self.code.is_from_parser() {
            self.to_string()
        } else {
            format!("warning: {self}")
        }
    }

    /// Sets the advice.
    pub fn advice(self, advice: impl ToString) -> Self {
        Self {
            advice: Some(advice.to_string()),
            ..self
        }
    }

    /// Sets the command.
    pub fn command(self, command: String) -> Self {
        Self {
            command: Some(command),
            ..self
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if let Some(advice) = &self.advice {
            write!(f, ". {advice}")?;
        }
        if let Some(command) = &self.command {
            write!(f, ": `{command}`")?;
        }
        Ok(())
    }
}

/// Returns the `new` findings whose code and subject no `running` finding has.
pub fn introduced(running: &[Finding], mut new: Vec<Finding>) -> Vec<Finding> {
    let known: BTreeSet<_> = running.iter().map(|it| (it.code, &it.subject)).collect();
    new.retain(|finding| !known.contains(&(finding.code, &finding.subject)));
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_has_the_same_table() {
        let page = include_str!("../../../deploy/docs/reference/configuration/findings.md");
        let rows = page.lines().filter(|line| line.starts_with("| `"));
        let documented: Vec<_> = rows
            .map(|row| {
                let cells: Vec<_> = row.split('|').map(str::trim).collect();
                [&cells[1..2], &cells[3..11]].concat().join(" ")
            })
            .collect();

        let describe = |(code, verdicts): &(Code, [Verdict; 8])| {
            let cells = verdicts.map(|verdict| match verdict {
                Verdict::Skip => "-".to_owned(),
                Verdict::Refuse | Verdict::Force | Verdict::Warn => verdict.to_string(),
            });
            format!("`{code}` {}", cells.join(" "))
        };
        assert_eq!(documented, TABLE.iter().map(describe).collect::<Vec<_>>());
    }

    #[test]
    fn finding_is_new_by_its_code_and_subject_and_not_by_its_message() {
        let running = [Finding::new(Code::ScriptCannotRun, "/a", "same")];
        let new = vec![
            Finding::new(Code::ScriptCannotRun, "/a", "reworded"),
            Finding::new(Code::ScriptCannotRun, "/b", "same"),
            Finding::new(Code::InsecureScript, "/a", "same"),
        ];
        assert_eq!(introduced(&running, new.clone()), new[1..]);
    }
}
