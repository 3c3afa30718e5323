//! Describes the changes that have lost when two logs were merged, for the status and the history.

use hamesh_model::text::{list_first, quote_operand};
use hamesh_state::command::ServerOverrides;
use hamesh_state::setting::Setting;
use hamesh_state::state::{Revision, State};
use std::collections::BTreeSet;

/// The most real servers that one description names.
const MAX_LISTED_SERVERS: usize = 8;

/// An operator's change that a later change by another director has replaced.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("a change was lost to a later one, made while the directors were apart: {change}")]
pub struct LostChange {
    /// Such as `revision 4 of cluster.toml`.
    change: String,
    /// The service whose servers it concerns.
    pub service: Option<String>,
    /// How to repeat the change, or to accept its loss.
    pub advice: String,
}

/// Describes the lost changes in `state`.
pub fn find_lost_changes(state: &State) -> Vec<LostChange> {
    state
        .lost_settings()
        .filter_map(|lost| describe(state, lost))
        .collect()
}

/// Returns `None` if `lost` no longer differs from the setting in `state`.
fn describe(state: &State, lost: &Setting) -> Option<LostChange> {
    let (change, advice) = match lost {
        Setting::Configuration(revisions) => describe_configuration(state, revisions),
        Setting::TieBreaker(address) => {
            let change = match address {
                Some(address) => format!("the choice of the tie-breaker {address}"),
                None => "the removal of the tie-breaker".to_owned(),
            };
            (change, "Choose again with `hamesh pair`".to_owned())
        }
        &Setting::Drain { node, drained } => {
            let name = state.node_name(node);
            let verb = if drained { "drain" } else { "undrain" };
            let advice =
                format!("Run `hamesh node drain {name}` or `hamesh node undrain {name}` to decide");
            (format!("the {verb} of {name}"), advice)
        }
        Setting::Servers { service, .. } | Setting::Overrides { service, .. } => {
            return describe_service(service, lost, &state.setting(&lost.id()));
        }
    };

    Some(LostChange {
        change,
        service: None,
        advice,
    })
}

/// Returns the lost change and the advice.
fn describe_configuration(state: &State, revisions: &[Revision]) -> (String, String) {
    let keep = "`hamesh config confirm` to keep the present one";
    match state.find_lost_revision(revisions) {
        Some(Revision { number, .. }) => (
            format!("revision {number} of cluster.toml"),
            format!("Run `hamesh config rollback {number}` to return to it, or {keep}"),
        ),
        None => (
            "an earlier version of cluster.toml".to_owned(),
            format!("Apply it again, or run {keep}"),
        ),
    }
}

fn describe_service(service: &str, lost: &Setting, present: &Setting) -> Option<LostChange> {
    let differences = list_differences(lost, present);
    if differences.is_empty() {
        return None;
    }

    let commands = if matches!(lost, Setting::Servers { .. }) {
        "`add`, `remove` or `reset`"
    } else {
        "`enable`, `disable`, `drain` or `weight`"
    };
    let differences = list_first(MAX_LISTED_SERVERS, differences);
    Some(LostChange {
        change: format!("service.{service} with {differences}"),
        service: Some(service.to_owned()),
        advice: format!(
            "Check `hamesh service show {}`. The next {commands} for that service ends \
             this problem",
            quote_operand(service)
        ),
    })
}

/// Lists the servers that `lost` treats differently from `present`, as in `10.0.5.1:80 disabled`.
fn list_differences(lost: &Setting, present: &Setting) -> Vec<String> {
    let mut differences = Vec::new();

    if let Setting::Overrides { overrides, .. } = lost
        && let Setting::Overrides {
            overrides: kept, ..
        } = present
    {
        let servers: BTreeSet<_> = overrides.keys().chain(kept.keys()).collect();
        for server in servers {
            let setting = overrides.get(server);
            if setting != kept.get(server) {
                differences.push(format!("{server} {}", describe_override(setting)));
            }
        }
    }

    if let Setting::Servers {
        added, excluded, ..
    } = lost
        && let Setting::Servers {
            added: kept,
            excluded: kept_excluded,
            ..
        } = present
    {
        let mut servers: BTreeSet<_> = added.keys().chain(kept.keys()).collect();
        servers.retain(|server| added.get(server) != kept.get(server));
        servers.extend(excluded.symmetric_difference(kept_excluded));

        for server in servers {
            let is_added = added.contains_key(server)
                || (kept_excluded.contains(server) && !excluded.contains(server));
            let verb = if is_added { "added" } else { "removed" };
            differences.push(format!("{server} {verb}"));
        }
    }

    differences
}

fn describe_override(setting: Option<&ServerOverrides>) -> String {
    let Some(setting) = setting else {
        return "enabled".to_owned();
    };

    let mut words = Vec::new();
    words.extend(setting.is_disabled.then(|| "disabled".to_owned()));
    words.extend(setting.is_drained.then(|| "drained".to_owned()));
    words.extend(setting.weight.map(|weight| format!("at weight {weight}")));
    words.join(" and ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::command::RealServerOverride;
    use hamesh_state::pool::{Approval, ListedServer};
    use std::net::SocketAddr;

    fn server(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 5, 1], port))
    }

    #[test]
    fn only_the_overrides_that_differ_are_listed() {
        let disabled = |ports: [u16; 2]| Setting::Overrides {
            service: "web".to_owned(),
            overrides: ports
                .map(|port| (server(port), RealServerOverride::Disable.into()))
                .into(),
        };

        assert_eq!(
            list_differences(&disabled([1, 2]), &disabled([2, 3])),
            ["10.0.5.1:1 disabled", "10.0.5.1:3 enabled"]
        );
    }

    #[test]
    fn only_the_servers_that_differ_are_listed() {
        let entry = ListedServer {
            weight: None,
            priority: 0,
            approval: Approval::default(),
        };
        let pool = |added: [u16; 2], excluded| Setting::Servers {
            service: "web".to_owned(),
            added: added.map(|port| (server(port), entry)).into(),
            excluded: [server(excluded)].into(),
        };

        assert_eq!(
            list_differences(&pool([1, 2], 4), &pool([2, 3], 5)).join(", "),
            "10.0.5.1:1 added, 10.0.5.1:3 removed, 10.0.5.1:4 removed, 10.0.5.1:5 added"
        );
    }
}
