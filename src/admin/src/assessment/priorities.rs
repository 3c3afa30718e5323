//! Finds the served groups that no member could hold any longer.

use hamesh_config::Config;
use hamesh_config::finding::{Code, Finding, introduced};
use hamesh_config::sections::priority_names;
use hamesh_model::text::list_first;
use hamesh_state::command::Role;
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

const MAX_LISTED_NAMES: usize = 4;

/// Finds the groups that any member serves, and whose `priority` in `new` names no director.
///
/// A standby refuses such a file too, because it would leave the holder alone.
pub fn find_abandoned_groups(old: &Config, new: &Config, state: &State) -> Vec<Finding> {
    let members = state.members.values();
    let directors = members.filter(|member| member.role == Role::Director);
    let directors = directors.map(|member| member.name.as_str()).collect();
    let held = state.held_addresses().into_keys().collect();

    let find = |config| find_without_candidate(config, &directors, &held);
    introduced(&find(old), find(new))
}

fn find_without_candidate(
    config: &Config,
    directors: &BTreeSet<&str>,
    held: &BTreeSet<IpAddr>,
) -> Vec<Finding> {
    // Parsing a large file again is slow.
    if config.instances.values().all(|it| it.priority.is_some()) {
        return Vec::new();
    }

    let mut tables = BTreeMap::<_, Vec<_>>::new();
    for (vip, node) in priority_names(config.cluster_text().unwrap_or_default()) {
        tables.entry(vip).or_default().push(node);
    }

    let mut findings = Vec::new();
    for (name, instance) in &config.instances {
        let mut named = tables.get(name).into_iter().flatten();
        let has_candidate =
            instance.priority.is_some() || named.any(|it| directors.contains(it.as_str()));
        let is_served = instance
            .all_addresses()
            .any(|net| held.contains(&net.addr()));

        // The keepalived.conf of another member is unknown.
        if is_served && !has_candidate && !instance.is_from_keepalived {
            let message = format!(
                "vip.{name} would be left without a holder, because its `priority` names none of \
                 the directors {}",
                list_first(MAX_LISTED_NAMES, directors)
            );
            findings.push(Finding::new(Code::NoCandidate, name, message));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_config::{Loader, MemoryFiles};
    use std::path::Path;

    fn count_findings(priority: &str, held: [u8; 4]) -> usize {
        let node = "[node]\nname = 'east'\nlisten = '192.0.2.1:7112'\ncluster = 'cluster.toml'";
        let cluster = format!(
            "[vip.web]\ninterface = 'lo'\nvrid = 1\naddresses = ['10.7.0.1/24']\n\
             priority = {priority}"
        );
        let files = MemoryFiles::from_iter([("hamesh.toml", node), ("cluster.toml", &cluster)]);
        let config = Loader::new(Path::new("hamesh.toml"))
            .files(files)
            .load()
            .unwrap();

        find_without_candidate(&config, &["east", "west"].into(), &[held.into()].into()).len()
    }

    #[test]
    fn served_group_needs_a_priority_for_some_director() {
        const SERVED: [u8; 4] = [10, 7, 0, 1];

        assert_eq!(count_findings("{ lb1 = 200, lb2 = 100 }", SERVED), 1);
        assert_eq!(count_findings("{ lb1 = 200, west = 100 }", SERVED), 0);
        assert_eq!(count_findings("100", SERVED), 0);
        assert_eq!(count_findings("{ lb1 = 200 }", [10, 7, 0, 2]), 0);
    }
}
