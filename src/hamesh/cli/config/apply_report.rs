//! The output of `hamesh config apply --json`.

use hamesh_admin::api::revisions::RevisionState;
use hamesh_admin::rollout::Plan;
use serde::Serialize;

/// The result of applying a file. The field names are a stable interface.
#[derive(Default, Serialize)]
pub struct ApplyReport {
    /// Whether the file differs from the text that a reachable director ran before the command.
    /// False if the command failed before the comparison.
    pub changed: bool,
    pub dry_run: bool,
    /// The revision that has the file's text. `None` unless the cluster has accepted the file.
    pub revision: Option<u64>,
    /// The state of that revision when the command ended.
    pub state: Option<RevisionState>,
    /// This and the next four fields are those of the [`Plan`].
    pub differing_directors: Vec<String>,
    pub effects: Vec<String>,
    pub warnings: Vec<String>,
    pub risks: Vec<String>,
    pub errors: Vec<String>,
    /// Why the command failed.
    pub failure: Option<String>,
}

impl ApplyReport {
    /// Records the `plan` for the new `text`.
    pub fn record_plan(&mut self, plan: &Plan, text: &str) {
        self.changed = plan.running != text || !plan.differing_directors.is_empty();
        self.differing_directors
            .clone_from(&plan.differing_directors);
        self.effects.clone_from(&plan.effects);
        self.warnings.clone_from(&plan.warnings);
        self.risks.clone_from(&plan.risks);
        self.errors.clone_from(&plan.errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_changed_if_any_director_runs_another_text() {
        for (running, differing_directors, expected) in [
            ("new", Vec::new(), false),
            ("old", Vec::new(), true),
            ("new", vec!["lb2".to_owned()], true),
        ] {
            let plan = Plan {
                running: running.to_owned(),
                differing_directors,
                ..Plan::default()
            };
            let mut report = ApplyReport::default();
            report.record_plan(&plan, "new");

            let json = serde_json::to_value(&report).unwrap();
            assert_eq!(json["changed"], expected);
        }
    }
}
