//! `hamesh doctor`: runs the checks of [`crate::doctor`], and prints their findings.

use super::bug_report;
use super::client::Client;
use super::exit::{ErrorCode, Failure};
use super::options::ConfigOption;
use super::output::{self, BAD, DIM, GOOD, PLAIN, WARNING, paint};
use super::status::RESPONSE_TIMEOUT;
use crate::doctor::{self, Check, Finding, Findings, Outcome};
use hamesh_admin::status::report::Status;
use hamesh_config::{Config, ConfigErrors, ConfigSnapshot, Loader};
use hamesh_model::private_text::remove_marks;
use hamesh_process::daemon::data_dir::DataDir;
use nix::unistd::Uid;
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

const OUTCOME_WIDTH: usize = 7;
const CHECK_WIDTH: usize = 13;
/// The column at which a message starts: after the outcome and the check, each with two spaces.
const INDENT: usize = OUTCOME_WIDTH + 2 + CHECK_WIDTH + 2;

#[derive(clap::Args)]
pub struct DoctorArgs {
    #[command(flatten)]
    config: ConfigOption,
    /// Print JSON. Its field names are stable.
    #[arg(long)]
    json: bool,
    /// Write a bug report to FILE instead: the versions, the findings, the status, the events, the
    /// configuration, the gate and the addresses. It has no secrets.
    #[arg(long, value_name = "FILE", conflicts_with = "json")]
    report: Option<PathBuf>,
}

/// Who reads the findings.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Audience {
    Operator,
    /// The findings must not quote the configuration.
    Public,
}

/// One finding in the output, with the check that produced it.
#[derive(Serialize)]
struct Row {
    check: Check,
    #[serde(flatten)]
    finding: Finding,
}

/// A daemon that has responded.
struct Daemon {
    client: Client,
    status: Status,
}

impl DoctorArgs {
    pub fn run(&self) -> Result<ExitCode, Failure> {
        let file = self.config.existing_path()?;
        if let Some(path) = &self.report {
            bug_report::write(path, file, &list_rows(examine(file, Audience::Public)))?;
            output::print(&format!(
                "wrote {}. It has no secrets, but the names and addresses of your hosts",
                paint(PLAIN, path.display())
            ))?;
            return Ok(ExitCode::SUCCESS);
        }

        let rows = list_rows(examine(file, Audience::Operator));
        let passed = count(&rows, Outcome::Failed) == 0;

        let text = if self.json {
            let report = serde_json::json!({ "passed": passed, "findings": rows });
            remove_marks(&serde_json::to_string_pretty(&report)?)
        } else {
            render(&rows)
        };
        output::print(&text)?;

        Ok(if passed {
            ExitCode::SUCCESS
        } else {
            ErrorCode::Failed.into()
        })
    }
}

fn list_rows(findings: Findings) -> Vec<Row> {
    let mut rows = Vec::new();
    for (check, findings) in findings {
        rows.extend(findings.into_iter().map(|finding| Row { check, finding }));
    }
    rows
}

/// Runs all checks for the node configured in `file`.
///
/// The checks that need a valid configuration or a running daemon are skipped without one.
fn examine(file: &Path, audience: Audience) -> Findings {
    let (config, config_findings) = load_config(file, audience);
    let mut findings = Findings::from([(Check::Configuration, config_findings)]);

    let daemon = connect(file);
    let status = daemon.as_ref().ok().map(|daemon| &daemon.status);

    // The host checks come first, because they enter the daemon's network namespace.
    findings.extend(match &config {
        Some(config) => doctor::check_host(config, status),
        None => doctor::skip_host("needs the configuration"),
    });

    let daemon_finding = match daemon {
        Ok(Daemon { client, status }) => {
            findings.extend(doctor::check_cluster(&status, || {
                client.get("/v1/survey").map_err(Failure::into_message)
            }));
            Finding::ok(format!("hamesh {} runs as {}", status.version, status.node))
        }
        Err(finding) => {
            findings.extend(doctor::skip_cluster("needs the daemon"));
            finding
        }
    };
    findings.insert(Check::Daemon, vec![daemon_finding]);

    if let Some(config) = &config {
        doctor::add_assessment(config, &mut findings);
    }
    findings
}

/// Loads the configuration if possible, and returns it with the findings about it.
fn load_config(file: &Path, audience: Audience) -> (Option<Config>, Vec<Finding>) {
    let files = ConfigSnapshot::new(file, None);
    let config = match Loader::new(file).files(files.clone()).scan_scripts().load() {
        Ok(config) => config,
        Err(errors) => return (None, vec![diagnose_load_errors(&errors, &files, audience)]),
    };

    // The assessment replaces this with the warnings, if there are any.
    let finding = Finding::ok(format!("{} is valid", file.display()));
    (Some(config), vec![finding])
}

/// Returns the finding for a configuration that failed to load from `files` with `errors`.
fn diagnose_load_errors(
    errors: &ConfigErrors,
    files: &ConfigSnapshot,
    audience: Audience,
) -> Finding {
    // Files with passwords and keys are readable only by root.
    if !Uid::effective().is_root() && files.has_denied_read() {
        return Finding::skipped("only root can read all of its files");
    }

    let message = match audience {
        Audience::Operator => errors.to_string(),
        Audience::Public => errors.summary(),
    };
    Finding::failed(
        message,
        "Correct the file. hamesh cannot restart or reload with it",
    )
}

/// Requests the status from the daemon. The error is the finding that explains a failure.
fn connect(file: &Path) -> Result<Daemon, Finding> {
    let (node, admin) = hamesh_config::load_node_settings(file)
        .map_err(|_| Finding::skipped("needs the configuration"))?;
    if let Some(refusal) = DataDir::find_refusal(&node.data_dir) {
        let finding = Finding::failed(
            refusal.to_string(),
            "Create a token on a member with `hamesh token`",
        );
        return Err(finding.with_command("hamesh join TOKEN"));
    }

    let client = Client::new(admin.socket).with_timeout(RESPONSE_TIMEOUT);
    match client.summary() {
        Ok(status) => Ok(Daemon { client, status }),
        Err(failure) if failure.code() == ErrorCode::NotPermitted => {
            Err(Finding::skipped(failure.into_message()))
        }
        Err(failure) => {
            let finding = Finding::failed(
                failure.into_message(),
                "Read `journalctl -u hamesh`, and start it again",
            );
            Err(finding.with_command("systemctl restart hamesh"))
        }
    }
}

fn count(rows: &[Row], outcome: Outcome) -> usize {
    rows.iter()
        .filter(|row| row.finding.outcome == outcome)
        .count()
}

/// Formats the findings as a table, followed by the number of each outcome.
fn render(rows: &[Row]) -> String {
    let mut lines = Vec::new();
    for Row { check, finding } in rows {
        let style = match finding.outcome {
            Outcome::Ok => GOOD,
            Outcome::Skipped => DIM,
            Outcome::Warning => WARNING,
            Outcome::Failed => BAD,
        };

        let mut text = finding.message.trim_end().to_owned();
        if let Some(fix) = &finding.fix {
            text += &format!("\nFix: {fix}");
        }
        if let Some(command) = &finding.command {
            text += &format!(":\n  {}", command.replace('\n', "\n  "));
        }

        let text = paint(PLAIN, text.replace('\n', &format!("\n{:INDENT$}", "")));
        let outcome = paint(
            style,
            format!("{:OUTCOME_WIDTH$}", finding.outcome.to_string()),
        );
        lines.push(format!(
            "{outcome}  {:CHECK_WIDTH$}  {text}",
            check.to_string()
        ));
    }

    let totals = [
        Outcome::Ok,
        Outcome::Skipped,
        Outcome::Warning,
        Outcome::Failed,
    ]
    .map(|outcome| format!("{outcome}: {}", count(rows, outcome)));
    format!("{}\n\n{}", lines.join("\n"), totals.join(", "))
}
