//! Identifies services across a change, and finds those without a health check.

use hamesh_config::finding::{Code, Finding};
use hamesh_config::{Config, ServiceConfig};
use hamesh_model::ipvs::{Protocol, ServiceKey};
use std::collections::{BTreeMap, BTreeSet};

/// The services of a configuration by their `listen`, which is how clients know them.
pub(super) struct ServiceIndex<'a> {
    config: &'a Config,
    names: BTreeMap<&'a ServiceKey, &'a str>,
}

impl<'a> ServiceIndex<'a> {
    pub(super) fn of(config: &'a Config) -> Self {
        let mut names = BTreeMap::new();
        for (name, service) in &config.services {
            names.extend(service.listen.iter().map(|key| (key, name.as_str())));
        }
        Self { config, names }
    }

    /// Whether any of these services has an address of `service`.
    pub(super) fn overlaps(&self, service: &ServiceConfig) -> bool {
        service
            .listen
            .iter()
            .any(|key| self.names.contains_key(key))
    }

    /// Names the services that correspond to the `service` called `name` in another configuration:
    /// those with one of its addresses, or else its namesake.
    pub(super) fn find_counterparts(
        &self,
        name: &str,
        service: &ServiceConfig,
    ) -> BTreeSet<&'a str> {
        if self.overlaps(service) {
            let keys = service.listen.iter();
            return keys
                .filter_map(|key| self.names.get(key).copied())
                .collect();
        }

        let namesake = self.config.services.get_key_value(name);
        BTreeSet::from_iter(namesake.map(|(name, _)| name.as_str()))
    }
}

pub(super) fn find_unchecked(config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, service) in &config.services {
        if service.omits_check {
            let method = match service.protocol {
                Protocol::Tcp => "tcp",
                Protocol::Udp => "udp",
                Protocol::Sctp => "ping",
            };
            let message =
                format!("service.{name} has no `check`, so a dead server would keep its clients");
            let advice = format!("Add `check = {{ {method} = {{}} }}`, or `check = []` for none");

            // A service that is renamed keeps its address.
            let subject = service.listen.first().map(ToString::to_string);
            let finding =
                Finding::new(Code::UncheckedService, subject.unwrap_or_default(), message);
            findings.push(finding.advice(advice));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_config::finding::introduced;
    use hamesh_config::{ClusterConfig, NodeConfig};

    const CHECKED: &str = "check = { tcp = {} }";

    fn service(name: &str, server_keys: &str, keys: &str) -> String {
        format!(
            "[service.{name}]\nlisten = '203.0.113.10:80'\nforwarding = 'tunnel'\n\
             server = [{{ address = '[fd05::1]:80', {server_keys} }}]\n{keys}\n"
        )
    }

    fn find_risks(old: &str, new: &str) -> String {
        let node = NodeConfig::new("lb1", ([10, 0, 0, 1], 7112).into());
        let [old, new] = [old, new].map(|text| {
            ClusterConfig::from_toml(text)
                .unwrap()
                .resolve(&node)
                .unwrap()
        });
        let findings = introduced(&find_unchecked(&old), find_unchecked(&new));
        findings.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn new_service_without_a_check_key_is_a_risk() {
        let unchecked = service("web", "weight = 1", "");
        assert!(find_risks("", &unchecked).contains("Add `check = { tcp = {} }`"));

        let udp = service("web", "weight = 1", "protocol = 'udp'");
        assert!(find_risks("", &udp).contains("Add `check = { udp = {} }`"));

        let checked = service("web", "weight = 1", CHECKED);
        assert!(find_risks(&checked, &unchecked).contains("has no `check`"));
    }

    #[test]
    fn one_server_without_a_check_is_a_risk_when_introduced() {
        let checked = service("web", CHECKED, "");
        let mixed = checked.replace("server = [", "server = [{ address = '[fd05::2]:80' }, ");

        assert!(find_risks(&checked, &mixed).contains("has no `check`"));
        assert_eq!(find_risks(&mixed, &mixed), "");
    }

    #[test]
    fn any_check_key_is_accepted() {
        for new in [
            service("web", "weight = 1", CHECKED),
            service("web", "weight = 1", "check = []"),
            service("web", CHECKED, ""),
        ] {
            assert_eq!(find_risks("", &new), "");
        }
    }

    #[test]
    fn running_service_without_a_check_may_change() {
        let old = service("web", "weight = 1", "");
        assert_eq!(find_risks(&old, &service("web", "weight = 2", "")), "");
        assert_eq!(find_risks(&old, &service("shop", "weight = 1", "")), "");
    }
}
