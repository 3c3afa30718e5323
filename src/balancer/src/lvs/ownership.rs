//! Tracks which IPVS services belong to hamesh. The set of their keys is the *scope*.
//!
//! Services outlive a killed process, and the kernel records no owner. The scope is therefore saved
//! before any service is added, so the next run can remove services that are no longer configured.
//! The file needs no fsync, because a reboot also clears the table.

use super::settings::stop_stale_sync;
use hamesh_config::Config;
use hamesh_config::IpvsConfig;
use hamesh_kernel::KernelError;
use hamesh_kernel::files::read_limited;
use hamesh_kernel::ipvs::Ipvs;
use hamesh_model::ipvs::{Change, Scope, ServiceKey};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The scope that `config` manages: exactly its services. Other programs may have services on the
/// same addresses.
pub(super) fn scope(config: &Config) -> Scope {
    let keys = config.services.values().flat_map(|service| &service.listen);
    Scope {
        keys: keys.copied().collect(),
        ..Scope::default()
    }
}

/// Finds a service that `new` adds to `old`, and that another program has already created. Blocks.
pub fn find_taken_service(old: &Config, new: &Config) -> Option<ServiceKey> {
    let added = &scope(new).keys - &scope(old).keys;
    if added.is_empty() || new.ipvs.flush {
        return None;
    }

    // A service that an earlier reload has removed may still be in the kernel.
    let recorded = Ownership::load(&old.node.data_dir).scope;

    // The reload itself reports a kernel without IPVS.
    let existing = Ipvs::open().and_then(|mut ipvs| ipvs.services()).ok()?;
    existing
        .into_iter()
        .map(|service| service.key)
        .find(|key| added.contains(key) && !recorded.contains(key))
}

/// Removes all services that an earlier run with this data directory has programmed. If that run
/// has not cleaned up, and `config` has connection sync, also stops the sync daemons.
pub fn remove_stale_services(data_dir: &Path, config: &IpvsConfig) -> Result<(), KernelError> {
    let mut ownership = Ownership::load(data_dir);
    if ownership.is_empty() {
        return Ok(());
    }

    let mut ipvs = match Ipvs::open() {
        // A kernel without IPVS has no services.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        ipvs => ipvs?,
    };
    stop_stale_sync(&mut ipvs, config)?;
    ownership.set_scope(&Scope::default(), &mut ipvs)
}

/// The managed scope and the file that stores it.
pub(super) struct Ownership {
    file: PathBuf,
    scope: Scope,
}

impl Ownership {
    /// Reads the scope of the previous run. A missing or damaged file counts as empty.
    pub(super) fn load(data_dir: &Path) -> Self {
        let file = data_dir.join("ipvs");
        let read = read_limited(&file)
            .and_then(|text| serde_json::from_str(&text).map_err(io::Error::other));
        let scope = read.unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                tracing::warn!(
                    %error,
                    file = %file.display(),
                    "cannot read IPVS state; stale services may remain"
                );
            }
            Scope::default()
        });

        Self { file, scope }
    }

    fn is_empty(&self) -> bool {
        self.scope == Scope::default()
    }

    /// Switches to `scope` and removes the services that leave it. They stay on record until the
    /// removal succeeds.
    pub(super) fn set_scope(&mut self, scope: &Scope, ipvs: &mut Ipvs) -> Result<(), KernelError> {
        let previous = self.scope.clone();
        // Record both scopes first, so that a crash in between forgets no service.
        self.record(previous.union(scope));

        let keys = ipvs.services()?.into_iter().map(|service| service.key);
        let removals: Vec<_> = keys
            .filter(|key| previous.contains(key) && !scope.contains(key))
            .map(Change::RemoveService)
            .collect();
        let errors = ipvs.apply(&removals);
        if let Some(error) = errors.into_iter().next() {
            return Err(error);
        }

        self.record(scope.clone());
        Ok(())
    }

    /// Sets the scope, and saves it if it has changed. A failure to save is logged.
    fn record(&mut self, scope: Scope) {
        if scope == self.scope {
            return;
        }

        self.scope = scope;
        if let Err(error) = self.write() {
            let file = self.file.display();
            tracing::error!(
                %error,
                %file,
                "cannot save IPVS state; a crash may leave stale services"
            );
        }
    }

    fn write(&self) -> io::Result<()> {
        let temporary = self.file.with_extension("new");
        fs::write(&temporary, serde_json::to_vec(&self.scope)?)?;
        fs::rename(&temporary, &self.file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::resolve_config;
    use hamesh_model::ipvs::{Endpoint, Protocol};
    use hamesh_state::address::Family;
    use std::net::IpAddr;
    use std::num::NonZeroU32;

    #[test]
    fn other_service_on_a_vip_is_outside_the_scope() {
        let config = resolve_config(
            "[vip.web]\ninterface = 'eth0'\nvrid = 1\naddresses = ['10.0.0.9/24']\n\
             [service.web]\nvip = 'web'\nlisten = '10.0.0.9:80'\nforwarding = 'nat'\nserver = []",
        );
        let key = |port| {
            ServiceKey::Address(
                Protocol::Tcp,
                Endpoint {
                    ip: [10, 0, 0, 9].into(),
                    port,
                },
            )
        };
        assert!(scope(&config).contains(&key(80)) && !scope(&config).contains(&key(443)));
    }

    #[test]
    fn scope_survives_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut ownership = Ownership::load(dir.path());
        assert!(ownership.is_empty());
        let addresses = ["10.0.0.1", "fd00::1"]
            .map(|ip| ip.parse::<IpAddr>().unwrap())
            .into();
        let endpoint = Endpoint {
            ip: [10, 0, 0, 2].into(),
            port: 53,
        };
        let keys = [
            ServiceKey::Mark(NonZeroU32::MIN, Family::V6),
            ServiceKey::Address(Protocol::Udp, endpoint),
        ]
        .into();
        let scope = Scope { addresses, keys };
        ownership.record(scope.clone());
        let mut ownership = Ownership::load(dir.path());
        assert_eq!(ownership.scope, scope);
        ownership.record(Scope::default());
        assert!(Ownership::load(dir.path()).is_empty());
        fs::write(dir.path().join("ipvs"), "{").unwrap();
        assert!(
            Ownership::load(dir.path()).is_empty(),
            "a damaged file must not prevent startup"
        );
    }
}
