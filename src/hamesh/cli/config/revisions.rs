//! The subcommands of `hamesh config` that change or show the configuration of the whole cluster.
//!
//! Each applied `cluster.toml` is a numbered revision. A new revision is first on trial, in the
//! state `Pending`, until the cluster or the operator confirms it or rolls it back.

use super::allow::{DaemonText, NewText, allow_until_failure, find_allow_list};
use super::apply_report::ApplyReport;
use crate::cli::client::Client;
use crate::cli::exit::{ErrorCode, Failure};
use crate::cli::options::{DaemonOptions, QueryOptions};
use crate::cli::output::{
    BAD, GOOD, PLAIN, WARNING, divert_to_stderr, format_local_time, paint, print,
};
use crate::cli::table::styled_table;
use crate::setup::files::CLUSTER_FILE;
use anstyle::Style;
use hamesh_admin::api::command::CommandResponse;
use hamesh_admin::api::revisions::{
    ConfigText, Decision, RevisionEntry, RevisionList, RevisionState,
};
use hamesh_admin::rollout::{Change, Plan};
use hamesh_config::sections::leases_differ;
use hamesh_config::{parse_duration, redact_lines};
use hamesh_node::host::allow_list::{AllowList, list_items};
use hamesh_node::problem::{Problem, ProblemCode};
use similar::TextDiff;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};
use toml_edit::{DocumentMut, TomlError};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time to wait for the end of a trial. A trial lasts this long only without a leader, or with
/// very long advertisement intervals.
const TRIAL_TIMEOUT: Duration = Duration::from_mins(5);
/// The time limit for a change: its validation and transfer on all directors, and the commit.
pub const APPLY_TIMEOUT: Duration = Duration::from_secs(90);
/// The number of characters of a digest that the history shows.
const DIGEST_CHARS: usize = 8;

/// The operator's decision about the revision on trial.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TrialDecision {
    Confirm,
    RollBack,
}

#[derive(clap::Subcommand)]
pub enum RevisionCommand {
    /// Validate a cluster.toml on all directors, and put it into effect on all nodes.
    ///
    /// Each director first probes the new addresses, and runs the new checks and tracking scripts
    /// once. The change is rolled back automatically if a VIP is left without a holder, a critical
    /// problem begins, or a director fails.
    ///
    /// A new script or file needs `hamesh config allow` on each other director first. For a dry
    /// run, this host needs it too.
    #[command(after_help = "Examples:
  hamesh config apply new.toml --dry-run
  hamesh config apply new.toml --dry-run --json
  hamesh config apply new.toml
  hamesh config apply new.toml --confirm-within 5m")]
    Apply {
        /// The new cluster.toml.
        file: PathBuf,
        #[command(flatten)]
        options: ApplyOptions,
        /// Print the result as JSON, and the progress on standard error.
        #[arg(long)]
        json: bool,
    },
    /// Keep the revision that was applied with --confirm-within.
    #[command(after_help = "Examples:\n  hamesh config confirm")]
    Confirm {
        #[command(flatten)]
        daemon: DaemonOptions,
    },
    /// Undo the pending revision, or apply the text of an earlier one.
    #[command(
        after_help = "Examples:\n  hamesh config rollback\n  hamesh config rollback 4 --dry-run"
    )]
    Rollback {
        /// The revision to return to. Defaults to the one before the revision in effect.
        revision: Option<u64>,
        #[command(flatten)]
        options: ApplyOptions,
    },
    /// Print the cluster.toml that this node runs, or that of a revision.
    #[command(after_help = "Examples:\n  hamesh config show > new.toml\n  hamesh config show 4")]
    Show {
        /// A number from `hamesh config history`.
        revision: Option<u64>,
        #[command(flatten)]
        daemon: DaemonOptions,
    },
    /// List the recent revisions of cluster.toml.
    #[command(after_help = "Examples:\n  hamesh config history")]
    History(QueryOptions),
}

#[derive(clap::Args)]
pub struct ApplyOptions {
    /// Only print the differences and their effects.
    #[arg(long)]
    pub dry_run: bool,
    /// Roll the change back unless `hamesh config confirm` is run within this time.
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    confirm_within: Option<u32>,
    /// Proceed despite the listed risks. The automatic rollback still applies.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    pub daemon: DaemonOptions,
}

impl ApplyOptions {
    /// The request for the plan of `new`.
    pub fn change(&self, new: &NewText) -> Change {
        Change {
            text: new.text.clone(),
            dry_run: true,
            force: self.force,
            confirm_within_secs: self.confirm_within,
            base_digest: None,
        }
    }
}

impl RevisionCommand {
    pub fn run(self) -> Result<(), Failure> {
        match self {
            Self::Apply {
                file,
                options,
                json: true,
            } => apply_file_as_json(&file, &options),
            Self::Apply {
                file,
                options,
                json: false,
            } => apply_file(&file, &options, &mut ApplyReport::default()),
            Self::Confirm { daemon } => confirm_last(&daemon.client()?),
            Self::Rollback { revision, options } => roll_back(revision, &options),
            Self::Show { revision, daemon } => show(revision, &daemon),
            Self::History(options) => print_history(&options),
        }
    }
}

/// Parses a duration of at least one second into whole seconds.
fn parse_seconds(text: &str) -> Result<u32, String> {
    let duration = parse_duration(text).map_err(|error| error.to_string())?;
    match u32::try_from(duration.as_secs()) {
        Ok(seconds) if seconds > 0 => Ok(seconds),
        Ok(_) | Err(_) => Err("use a duration such as 30s or 5m".to_owned()),
    }
}

/// Confirms the revision that is in effect. Fails if the last one that an operator has applied was
/// rolled back.
fn confirm_last(client: &Client) -> Result<(), Failure> {
    let mut list = fetch_revisions(client)?;
    list.retain(|entry| entry.state != RevisionState::Lost);
    let Some(last) = list.last() else {
        return Err(Failure::refused("no configuration has been applied"));
    };

    // A returning director's revision gets a higher number than the trial that it ends.
    let newest = list.iter().max_by_key(|entry| entry.time).unwrap_or(last);
    for entry in [last, newest] {
        if entry.state == RevisionState::RolledBack && last.state != RevisionState::Pending {
            return Err(wait_for_rollback(client, entry));
        }
    }

    decide(client, last.number, TrialDecision::Confirm)
}

/// Returns the allow list of the director that `daemon` reaches, if its `hamesh.toml` is known.
pub fn local_allow_list(daemon: &DaemonOptions) -> Result<Option<AllowList>, Failure> {
    daemon.node_file().map_or(Ok(None), find_allow_list)
}

/// As [`apply_file`], but prints one JSON object, also after a failure.
fn apply_file_as_json(file: &Path, options: &ApplyOptions) -> Result<(), Failure> {
    let mut report = ApplyReport {
        dry_run: options.dry_run,
        ..ApplyReport::default()
    };
    let result = divert_to_stderr(|| apply_file(file, options, &mut report));

    if let Some(number) = report.revision {
        report.state = fetch_state(&options.daemon, number);
    }
    if let Err(failure) = &result {
        report.failure = Some(failure.message().to_owned());
    }

    print(&serde_json::to_string_pretty(&report)?)?;
    result
}

/// Returns the state of revision `number`, or `None` if the daemon does not report it.
fn fetch_state(daemon: &DaemonOptions, number: u64) -> Option<RevisionState> {
    let list = fetch_revisions(&daemon.client().ok()?).ok()?;
    let entry = list.iter().find(|entry| entry.number == number)?;
    Some(entry.state)
}

/// Applies an operator's `file`, whose commands and files this host thereby allows.
fn apply_file(
    file: &Path,
    options: &ApplyOptions,
    report: &mut ApplyReport,
) -> Result<(), Failure> {
    let new = NewText::read(file)?;
    let client = options.daemon.client()?;
    let list = local_allow_list(&options.daemon)?;
    let Some(list) = list.filter(|_| !options.dry_run) else {
        return apply(&client, &new, options, report);
    };

    let items = new.find_new_items(&list)?;
    if !items.is_empty() {
        print(&format!(
            "{} makes hamesh:{}",
            new.label,
            list_items(&items)
        ))?;
    }

    let revision = allow_until_failure(&list, &items, || {
        print_plan(&client, &new, options, report)?;
        start_trial(&client, options.change(&new))
    })?;
    report.revision = Some(revision);
    wait_for_trial(&client, revision)
}

/// Prints the text of `revision`, with a warning if it has new items, or else the running text.
fn show(revision: Option<u64>, daemon: &DaemonOptions) -> Result<(), Failure> {
    let client = daemon.client()?;
    let list = local_allow_list(daemon)?;
    let text = match revision {
        Some(_) => DaemonText::examine(fetch_text(&client, revision)?, list.as_ref())?,
        None => fetch_running(&client, list.as_ref())?,
    };

    text.print();
    Ok(())
}

/// Fetches the running text, and refuses it if it has items that `list` does not allow.
///
/// The text comes from the daemon, and `hamesh config apply` would allow whatever it names.
pub fn fetch_running(client: &Client, list: Option<&AllowList>) -> Result<DaemonText, Failure> {
    let running = DaemonText::examine(fetch_text(client, None)?, list)?;
    match list {
        None if running.text.is_empty() => Err(Failure::new(
            ErrorCode::NotFound,
            "this node runs no cluster.toml. Edit its keepalived.conf and run `hamesh reload`, or \
             switch to a cluster.toml with `hamesh config merge`. On a witness, use a director",
        )),
        Some(_) if !running.new_items.is_empty() => {
            Err(Failure::refused(running.describe_new_items()).with_advice(
                "If you have edited cluster.toml, run `hamesh reload`. Otherwise the daemon may be \
                 compromised",
            ))
        }
        Some(_) | None => Ok(running),
    }
}

/// Prints the plan for `new` and, if that is acceptable, applies it and waits for the trial.
fn apply(
    client: &Client,
    new: &NewText,
    options: &ApplyOptions,
    report: &mut ApplyReport,
) -> Result<(), Failure> {
    print_plan(client, new, options, report)?;
    if options.dry_run {
        return Ok(());
    }

    let revision = start_trial(client, options.change(new))?;
    report.revision = Some(revision);
    wait_for_trial(client, revision)
}

/// Prints the differences and the effects of `new`. Fails unless they are acceptable.
fn print_plan(
    client: &Client,
    new: &NewText,
    options: &ApplyOptions,
    report: &mut ApplyReport,
) -> Result<(), Failure> {
    let mut plan: Plan = client.post("/v1/config", &options.change(new), APPLY_TIMEOUT)?;
    print_diff(&plan.running, new)?;

    let verdict = review_plan(&mut plan, new, options);
    report.record_plan(&plan, &new.text);
    verdict
}

/// Prints the effects and problems of `new`. Fails unless they are acceptable.
///
/// The messages in `plan` name the operator's file afterwards.
pub fn review_plan(plan: &mut Plan, new: &NewText, options: &ApplyOptions) -> Result<(), Failure> {
    let list = local_allow_list(&options.daemon)?;
    let cluster_file = list
        .as_ref()
        .map_or(Path::new(CLUSTER_FILE), AllowList::cluster_file);
    for message in plan.errors.iter_mut().chain(&mut plan.warnings) {
        *message = new.relabel(message, cluster_file);
    }
    print_forecast(plan)?;

    if plan.is_acceptable(options.force) {
        return Ok(());
    }
    let advice = if plan.errors.is_empty() {
        "To accept the risks, add --force"
    } else {
        "Resolve the errors above"
    };
    Err(Failure::refused(format!("nothing was changed. {advice}")))
}

/// Commits `change`, and returns the number of its revision.
pub fn start_trial(client: &Client, change: Change) -> Result<u64, Failure> {
    let change = Change {
        dry_run: false,
        ..change
    };
    let plan: Plan = client.post("/v1/config", &change, APPLY_TIMEOUT)?;
    Ok(plan.revision.ok_or("the daemon named no revision")?)
}

/// Prints the differences from the `running` text, with secrets redacted.
pub fn print_diff(running: &str, NewText { text, label }: &NewText) -> Result<(), Failure> {
    let running = redact_lines(running, 0..running.len());
    let text = redact_lines(text, 0..text.len());
    let diff = TextDiff::from_lines(&running, &text)
        .unified_diff()
        .header("running", label)
        .to_string();

    for line in diff.lines() {
        let style = match line.chars().next() {
            Some('+') => GOOD,
            Some('-') => BAD,
            _ => PLAIN,
        };
        print(&paint(style, line))?;
    }

    Ok(())
}

/// Prints the effects and problems of `plan`.
pub fn print_forecast(plan: &Plan) -> Result<(), Failure> {
    print_lines(PLAIN, "", &plan.effects)?;
    print_lines(WARNING, "warning: ", &plan.warnings)?;
    print_lines(BAD, "risk: ", &plan.risks)?;
    print_lines(BAD, "error: ", &plan.errors)
}

fn print_lines(style: Style, prefix: &str, lines: &[String]) -> Result<(), Failure> {
    for line in lines {
        print(&paint(style, format!("{prefix}{line}")))?;
    }
    Ok(())
}

/// Waits until revision `number` is confirmed, or is in full effect and awaits the operator.
///
/// Fails if it is rolled back, or is still pending after [`TRIAL_TIMEOUT`].
pub fn wait_for_trial(client: &Client, number: u64) -> Result<(), Failure> {
    const ADVICE: &str =
        "The cluster confirms or rolls back the revision by itself. See `hamesh config history`";

    let start = Instant::now();
    let mut is_announced = false;
    while start.elapsed() < TRIAL_TIMEOUT {
        let list = fetch_revisions(client).map_err(|failure| failure.with_advice(ADVICE))?;
        if let Some(entry) = list.iter().find(|entry| entry.number == number) {
            if entry.state == RevisionState::RolledBack {
                return Err(wait_for_rollback(client, entry));
            }
            if entry.state == RevisionState::Confirmed {
                // The reply names a director of a pair that has not stored the confirmation.
                decide(client, number, TrialDecision::Confirm)?;
                return print_incompatible_routers(client);
            }
            if entry.needs_confirmation && entry.reason.is_none() {
                print(&format!(
                    "revision {number} is in effect. Run `hamesh config confirm` to keep it"
                ))?;
                return print_incompatible_routers(client);
            }
        }

        if !is_announced {
            print(&format!("revision {number} is pending"))?;
            is_announced = true;
        }
        thread::sleep(POLL_INTERVAL);
    }

    Err(Failure::from(format!("revision {number} is still pending")).with_advice(ADVICE))
}

/// Warns about the VIPs that are left to a router with other VRRP settings. The plan lacks a router
/// that was BACKUP, and so sent nothing.
fn print_incompatible_routers(client: &Client) -> Result<(), Failure> {
    // The change has succeeded in any case.
    let Ok(status) = client.summary() else {
        return Ok(());
    };

    let mut warnings = BTreeSet::new();
    for problem in status.problems {
        if problem.code == ProblemCode::IncompatibleRouter {
            let advice = problem.advice.clone().unwrap_or_default();
            // Each director reports the same router.
            let problem = Problem {
                node: None,
                ..problem
            };
            warnings.insert(format!("{}. {advice}", problem.description()));
        }
    }

    let warnings: Vec<_> = warnings.into_iter().collect();
    print_lines(WARNING, "warning: ", &warnings)
}

/// Applies the text of `revision` again, with the running lease.
///
/// Without a number, it ends a pending trial, or else returns to the revision before the
/// one in effect.
fn roll_back(revision: Option<u64>, options: &ApplyOptions) -> Result<(), Failure> {
    let client = options.daemon.client()?;
    let mut list = fetch_revisions(&client)?;
    list.retain(|entry| !matches!(entry.state, RevisionState::RolledBack | RevisionState::Lost));

    // If the last remaining revision is `Local`, the one after it has already been rolled back, and
    // there is nothing to undo.
    let number = match (revision, list.as_slice()) {
        (Some(number), _) => number,
        (None, [.., last]) if last.state == RevisionState::Pending && options.dry_run => {
            print(&format!("revision {} would be rolled back", last.number))?;
            return Ok(());
        }
        (None, [.., last]) if last.state == RevisionState::Pending => {
            return decide(&client, last.number, TrialDecision::RollBack);
        }
        (None, [.., previous, last]) if last.state == RevisionState::Confirmed => previous.number,
        (None, _) => {
            return Err(Failure::refused(
                "there is nothing to undo. Name a revision from `hamesh config history`",
            ));
        }
    };

    let mut text = fetch_text(&client, Some(number))?;
    let running = fetch_text(&client, None)?;
    if leases_differ(&text, &running) {
        print(&format!(
            "revision {number} has another [lease]; the running one is kept"
        ))?;
        text = copy_lease(&running, &text).map_err(|error| Failure::refused(error.message()))?;
    }

    let label = format!("revision {number}");
    let new = NewText { text, label };
    apply(&client, &new, options, &mut ApplyReport::default())
}

/// Returns `text` with the `[lease]` section of `running`, or without one if `running` has none.
fn copy_lease(running: &str, text: &str) -> Result<String, TomlError> {
    let mut document: DocumentMut = text.parse()?;
    document.remove("lease");
    if let Some(lease) = running.parse::<DocumentMut>()?.remove("lease") {
        document.insert("lease", lease);
    }
    Ok(document.to_string())
}

/// Ends the trial of `revision` with `decision`, and prints the result.
fn decide(client: &Client, revision: u64, decision: TrialDecision) -> Result<(), Failure> {
    let response = submit_decision(client, revision, decision)?;
    print(&paint(PLAIN, response.output))?;
    Ok(())
}

/// Returns once `decision` is in effect. It may repeat the decision of the cluster.
fn submit_decision(
    client: &Client,
    revision: u64,
    decision: TrialDecision,
) -> Result<CommandResponse, Failure> {
    let confirm = decision == TrialDecision::Confirm;
    let decision = Decision { revision, confirm };
    client.post("/v1/config/decision", &decision, APPLY_TIMEOUT)
}

/// Fetches the recent revisions, oldest first.
fn fetch_revisions(client: &Client) -> Result<Vec<RevisionEntry>, Failure> {
    let list: RevisionList = client.get("/v1/config/revisions")?;
    Ok(list.revisions)
}

/// Fetches the text of `revision`, or else the running text.
fn fetch_text(client: &Client, revision: Option<u64>) -> Result<String, Failure> {
    let query = revision
        .map(|number| format!("?revision={number}"))
        .unwrap_or_default();
    let config: ConfigText = client.get(&format!("/v1/config{query}"))?;
    Ok(config.text)
}

/// Waits until the directors have undone the revision of `entry`, and returns why it has failed.
fn wait_for_rollback(client: &Client, entry: &RevisionEntry) -> Failure {
    let number = entry.number;
    let reason = paint(PLAIN, entry.reason.as_deref().unwrap_or_default());

    match submit_decision(client, number, TrialDecision::RollBack) {
        Ok(_) => format!("revision {number} was rolled back: {reason}. See `hamesh events`").into(),
        Err(failure) => failure.with_advice(&format!("Revision {number} has failed: {reason}")),
    }
}

fn print_history(options: &QueryOptions) -> Result<(), Failure> {
    let list = RevisionList {
        revisions: fetch_revisions(&options.daemon.client()?)?,
    };

    let text = if options.json {
        serde_json::to_string_pretty(&list)?
    } else {
        format_history(&list.revisions)
    };
    print(&text)?;
    Ok(())
}

fn format_history(revisions: &[RevisionEntry]) -> String {
    if revisions.is_empty() {
        return "no configuration has been applied; each node runs its local files".to_owned();
    }

    let rows = revisions.iter().map(|entry| {
        let time = format_local_time(entry.time);
        let state = match &entry.reason {
            Some(reason) => format!("{}: {reason}", entry.state),
            None => entry.state.to_string(),
        };
        let digest = entry.digest.as_deref().unwrap_or("-");
        let digest = digest.chars().take(DIGEST_CHARS).collect();

        let cells = [
            entry.number.to_string(),
            time,
            entry.author.clone(),
            digest,
            state,
        ];
        (PLAIN, cells)
    });
    styled_table(["REVISION", "TIME", "AUTHOR", "SHA-256", "STATE"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copied_lease_replaces_only_the_lease() {
        const VIP: &str = "[vip.web]\nvrid = 1 # comment\n";
        let texts = [
            VIP.to_owned(),
            format!("[lease]\nprofile = 'wan'\ndamping = '0s'\n{VIP}"),
            format!("{VIP}[lease]\nttl = '4s'"),
            format!("lease.ttl = '5s'\n{VIP}"),
            format!("lease = {{ ttl = '6s' }}\n{VIP}"),
        ];
        let parse = |text: &str| text.parse::<toml::Table>().unwrap();

        for expected in &texts {
            let running = expected.replace("vrid = 1", "vrid = 2");
            for old in &texts {
                let result = copy_lease(&running, old).unwrap();
                assert_eq!(parse(&result), parse(expected));
                assert!(result.contains(VIP), "{result}");
            }
        }
    }
}
