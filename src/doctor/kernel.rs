//! The kernel features that the configuration needs.

use super::finding::{Finding, or_ok};
use crate::api::status::{GateState, Status};
use crate::config::{Config, InstanceConfig};
use crate::kernel::ipvs::Ipvs;
use hamesh_fencing::gate::Gate;
use nix::net::if_::if_nametoindex;
use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

/// A kernel module, and the result of looking for it. `None` means that this host has no way to
/// tell.
struct Feature {
    module: String,
    needed_by: &'static str,
    available: Option<bool>,
}

pub fn check(config: &Config, status: Option<&Status>) -> Vec<Finding> {
    let features = list_features(config, status, &Modules::read());
    let findings = features.iter().filter_map(|Feature { module, needed_by, available }| match available {
        Some(true) => None,
        Some(false) => Some(Finding::failed(
            format!("this kernel has no {module}, which {needed_by}"),
            format!(
                "Install the modules of the running kernel, or boot a kernel built with CONFIG_{}",
                module.to_uppercase()
            ),
        )),
        None => Some(Finding::skipped(format!("cannot find out whether this kernel has {module}"))),
    });
    let modules = Vec::from_iter(features.iter().map(|feature| feature.module.as_str()));
    or_ok(findings.collect(), format!("has {}", modules.join(", ")))
}

/// Consults the module lists before the kernel, because a query can make the kernel load the
/// module.
fn list_features(config: &Config, status: Option<&Status>, modules: &Modules) -> Vec<Feature> {
    let mut features = Vec::new();
    let mut add = |module: &str, needed_by, query: &dyn Fn() -> Option<bool>| {
        let listed = modules.contains(module);
        let available = if listed == Some(true) {
            listed
        } else {
            query().or(listed)
        };
        features.push(Feature {
            module: module.to_owned(),
            needed_by,
            available,
        });
        available
    };
    let mut gates = status
        .iter()
        .flat_map(|status| &status.vips)
        .map(|vip| vip.gate);
    let has_gate = gates.any(|gate| matches!(gate, GateState::Open | GateState::Closed));
    add("nf_tables", "fences the VIPs", &|| {
        has_gate
            .then_some(true)
            .or_else(|| Gate::is_supported().ok())
    });

    // In guard mode, keepalived programs IPVS and creates the interfaces.
    if config.node.guard {
        return features;
    }
    let query_ipvs = || match Ipvs::open() {
        Ok(_) => Some(true),
        Err(error) => (error.kind() == ErrorKind::NotFound).then_some(false),
    };
    if !config.services.is_empty() && add("ip_vs", "the services need", &query_ipvs) != Some(false)
    {
        for scheduler in
            BTreeSet::from_iter(config.services.values().map(|service| service.scheduler))
        {
            add(
                &format!("ip_vs_{scheduler}"),
                "a service needs as its scheduler",
                &|| None,
            );
        }
    }
    let local = config
        .instances
        .values()
        .filter(|instance| instance.priority.is_some());
    let macvlans = Vec::from_iter(local.flat_map(InstanceConfig::macvlans));
    if !macvlans.is_empty() {
        let exists = macvlans
            .iter()
            .any(|device| if_nametoindex(device.name).is_ok());
        add("macvlan", "`virtual_mac` needs", &|| exists.then_some(true));
    }
    features
}

/// The built-in and installed modules of the running kernel, in the formats of modules.dep(5).
struct Modules {
    /// `None` if the lists are missing, as in most containers.
    lists: Option<String>,
}

impl Modules {
    fn read() -> Self {
        let release = rustix::system::uname()
            .release()
            .to_string_lossy()
            .into_owned();
        let read = |name| fs::read_to_string(format!("/lib/modules/{release}/{name}")).ok();
        Self {
            lists: read("modules.builtin")
                .zip(read("modules.dep"))
                .map(|(built_in, files)| built_in + &files),
        }
    }

    fn contains(&self, module: &str) -> Option<bool> {
        if Path::new("/sys/module").join(module).exists() {
            return Some(true);
        }
        let file = format!("/{module}.ko");
        Some(self.lists.as_ref()?.lines().any(|line| {
            line.split(':')
                .next()
                .is_some_and(|path| path.contains(&file))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_is_found_by_its_whole_name() {
        let lists =
            "kernel/net/built_in.ko\nkernel/net/lvs_wrr.ko.xz: kernel/net/dependency.ko.xz\n";
        let modules = Modules {
            lists: Some(lists.to_owned()),
        };
        let found = ["built_in", "lvs_wrr", "lvs", "wrr", "dependency"]
            .map(|module| modules.contains(module));
        assert_eq!(found, [true, true, false, false, false].map(Some));
        assert_eq!(Modules { lists: None }.contains("lvs"), None);
    }
}
