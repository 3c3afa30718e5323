//! The kernel features that the configuration needs.

use super::finding::{Finding, or_ok};
use crate::admin::status::report::{GateState, Status};
use hamesh_config::{Config, InstanceConfig};
use hamesh_gate::Gate;
use hamesh_kernel::ipvs::Ipvs;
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
    let findings = features.iter().filter_map(diagnose_feature).collect();

    let modules: Vec<_> = features
        .iter()
        .map(|feature| feature.module.as_str())
        .collect();
    or_ok(findings, format!("has {}", modules.join(", ")))
}

fn diagnose_feature(feature: &Feature) -> Option<Finding> {
    let Feature {
        module,
        needed_by,
        available,
    } = feature;

    match available {
        Some(true) => None,
        Some(false) => {
            let message = format!("this kernel has no {module}, which {needed_by}");
            let fix = format!(
                "Install the modules of the running kernel, or boot a kernel built with CONFIG_{}",
                module.to_uppercase()
            );
            Some(Finding::failed(message, fix))
        }
        None => Some(Finding::skipped(format!(
            "cannot find out whether this kernel has {module}"
        ))),
    }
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
        if has_gate {
            Some(true)
        } else {
            Gate::is_supported().ok()
        }
    });

    // In guard mode, keepalived programs IPVS and creates the interfaces.
    if config.node.guard {
        return features;
    }

    let query_ipvs = || match Ipvs::open() {
        Ok(_) => Some(true),
        Err(error) => (error.kind() == ErrorKind::NotFound).then_some(false),
    };
    if !config.services.is_empty() {
        let has_ipvs = add("ip_vs", "the services need", &query_ipvs);
        if has_ipvs != Some(false) {
            let schedulers: BTreeSet<_> = config
                .services
                .values()
                .map(|service| service.scheduler)
                .collect();
            for scheduler in schedulers {
                let module = format!("ip_vs_{scheduler}");
                add(&module, "a service needs as its scheduler", &|| None);
            }
        }
    }

    let local = config
        .instances
        .values()
        .filter(|instance| instance.priority.is_some());
    let macvlans: Vec<_> = local.flat_map(InstanceConfig::macvlans).collect();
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
        let lines = self.lists.as_ref()?.lines();
        let mut paths = lines.filter_map(|line| line.split(':').next());
        Some(paths.any(|path| path.contains(&file)))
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
