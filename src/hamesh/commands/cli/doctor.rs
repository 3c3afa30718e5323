//! `hamesh doctor`.

use super::client::Client;
use super::exit::{ErrorCode, Failure};
use super::options::ConfigOption;
use super::output::{self, BAD, DIM, GOOD, PLAIN, WARNING, paint};
use super::status::RESPONSE_TIMEOUT;
use crate::admin::status::report::Status;
use crate::commands::doctor::{self, Check, Finding, Findings, Outcome};
use crate::process::daemon::data_dir::DataDir;
use hamesh_config::{Config, Diagnostic};
use nix::unistd::Uid;
use serde::Serialize;
use std::path::Path;
use std::process::ExitCode;

/// The width of the outcome and check columns.
const INDENT: usize = 24;

#[derive(clap::Args)]
pub struct DoctorArgs {
    #[command(flatten)]
    config: ConfigOption,
    /// Print JSON. Its field names are stable.
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Row {
    check: Check,
    #[serde(flatten)]
    finding: Finding,
}

impl DoctorArgs {
    pub fn run(&self) -> Result<ExitCode, Failure> {
        let mut rows = Vec::new();
        for (check, findings) in examine(self.config.existing_path()?) {
            rows.extend(findings.into_iter().map(|finding| Row { check, finding }));
        }
        let passed = count(&rows, Outcome::Failed) == 0;

        let text = if self.json {
            let report = serde_json::json!({ "passed": passed, "findings": rows });
            serde_json::to_string_pretty(&report)?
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

fn examine(file: &Path) -> Findings {
    let (config, config_findings) = load_config(file);
    let mut findings = Findings::from([(Check::Configuration, config_findings)]);

    let daemon = connect(file);
    let status = daemon.as_ref().ok().map(|(_, status)| status);

    // The host checks come first, because they enter the daemon's network namespace.
    findings.extend(match &config {
        Some(config) => doctor::check_host(config, status),
        None => doctor::skip_host("needs the configuration"),
    });

    let daemon_finding = match daemon {
        Ok((client, status)) => {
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

    findings
}

fn load_config(file: &Path) -> (Option<Config>, Vec<Finding>) {
    match hamesh_config::load(file) {
        Ok(config) if config.warnings.is_empty() => (
            Some(config),
            vec![Finding::ok(format!("{} is valid", file.display()))],
        ),
        Ok(config) => {
            let warning = |warning: &Diagnostic| {
                Finding::warning(warning, "Edit the file, and run `hamesh reload`")
            };
            let findings = config.warnings.iter().map(warning).collect();
            (Some(config), findings)
        }
        // Files with passwords and keys are readable only by root.
        Err(errors)
            if !Uid::effective().is_root() && errors.to_string().contains("Permission denied") =>
        {
            (
                None,
                vec![Finding::skipped("only root can read all of its files")],
            )
        }
        Err(errors) => (
            None,
            vec![Finding::failed(
                errors,
                "Correct the file. hamesh cannot restart or reload with it",
            )],
        ),
    }
}

fn connect(file: &Path) -> Result<(Client, Status), Finding> {
    let (node, admin) = hamesh_config::load_node_settings(file)
        .map_err(|_| Finding::skipped("needs the configuration"))?;
    if let Some(refusal) = DataDir::new(&node.data_dir).read_refusal() {
        let finding = Finding::failed(
            refusal.to_string(),
            "Create a token on a member with `hamesh token`",
        );
        return Err(finding.with_command("hamesh join TOKEN"));
    }

    let client = Client::new(admin.socket).with_timeout(RESPONSE_TIMEOUT);
    match client.summary() {
        Ok(status) => Ok((client, status)),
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
            text += &format!(":\n  {command}");
        }

        let text = paint(PLAIN, text.replace('\n', &format!("\n{:INDENT$}", "")));
        let outcome = paint(style, format!("{:7}", finding.outcome.to_string()));
        lines.push(format!("{outcome}  {:13}  {text}", check.to_string()));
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
