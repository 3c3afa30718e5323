//! Checks that the kernel has the modules that the configuration needs.

use super::finding::{Finding, or_ok};
use hamesh_admin::status::report::{GateState, Status};
use hamesh_config::{Config, InstanceConfig};
use hamesh_gate::Gate;
use hamesh_kernel::ipvs::Ipvs;
use hamesh_kernel::tcp::TcpSockets;
use nix::net::if_::if_nametoindex;
use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

/// A required kernel module, and the result of looking for it.
struct Feature {
    module: String,
    /// Completes the sentence "this kernel has no MODULE, which ...".
    needed_by: &'static str,
    /// `None` if there is no way to find out on this host.
    available: Option<bool>,
}

/// Reports each required module that is missing, or whose presence is unknown.
pub fn check(config: &Config, status: Option<&Status>) -> Vec<Finding> {
    let features = list_features(config, status, &Modules::read());
    let mut findings: Vec<_> = features.iter().filter_map(diagnose_feature).collect();
    if !config.instances.is_empty() && !TcpSockets::can_destroy() {
        findings.push(Finding::warning(
            "this kernel cannot abort TCP sockets, so after a move their clients wait for their own \
             timeout",
            "Install the module tcp_diag, or boot a kernel built with CONFIG_INET_DIAG_DESTROY",
        ));
    }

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

/// Looks for each module that `config` needs.
fn list_features(config: &Config, status: Option<&Status>, modules: &Modules) -> Vec<Feature> {
    let nf_tables = modules.find("nf_tables", "fences the VIPs", || query_nf_tables(status));
    let mut features = vec![nf_tables];

    if !config.services.is_empty() {
        features.extend(ipvs_features(config, modules));
    }
    features.extend(macvlan_feature(config, modules));

    features
}

/// Whether the kernel has nf_tables. A gate in the daemon's `status` proves that it does.
fn query_nf_tables(status: Option<&Status>) -> Option<bool> {
    if let Some(status) = status {
        for vip in &status.vips {
            if matches!(vip.gate, GateState::Open | GateState::Closed) {
                return Some(true);
            }
        }
    }

    Gate::is_supported().ok()
}

/// Looks for IPVS and, unless it is missing, for the schedulers that the services use.
fn ipvs_features(config: &Config, modules: &Modules) -> Vec<Feature> {
    let ipvs = modules.find("ip_vs", "the services need", || match Ipvs::open() {
        Ok(_) => Some(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Some(false),
        Err(_) => None,
    });
    if ipvs.available == Some(false) {
        return vec![ipvs];
    }

    let schedulers: BTreeSet<_> = config
        .services
        .values()
        .map(|service| service.scheduler)
        .collect();
    let mut features = vec![ipvs];
    for scheduler in schedulers {
        let module = format!("ip_vs_{scheduler}");
        features.push(modules.find(&module, "a service needs as its scheduler", || None));
    }

    features
}

/// Looks for macvlan, if an instance on this node uses a virtual MAC address.
fn macvlan_feature(config: &Config, modules: &Modules) -> Option<Feature> {
    let local = config
        .instances
        .values()
        .filter(|instance| instance.priority.is_some());
    let macvlans: Vec<_> = local.flat_map(InstanceConfig::macvlans).collect();
    if macvlans.is_empty() {
        return None;
    }

    // An existing device proves that the module is there, but a missing one proves nothing.
    let exists = macvlans
        .iter()
        .any(|device| if_nametoindex(device.name).is_ok());
    Some(modules.find("macvlan", "`virtual_mac` needs", || exists.then_some(true)))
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

        let lists = match (read("modules.builtin"), read("modules.dep")) {
            (Some(built_in), Some(installed)) => Some(built_in + &installed),
            _ => None,
        };
        Self { lists }
    }

    /// Looks for `module` in the lists, and calls `query` to test the kernel unless it is listed.
    ///
    /// The lists come first, because a query can make the kernel load the module.
    fn find(
        &self,
        module: &str,
        needed_by: &'static str,
        query: impl FnOnce() -> Option<bool>,
    ) -> Feature {
        let listed = self.contains(module);
        let available = if listed == Some(true) {
            listed
        } else {
            query().or(listed)
        };

        Feature {
            module: module.to_owned(),
            needed_by,
            available,
        }
    }

    /// Whether `module` is loaded, built in or installed. `None` if that cannot be determined.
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
