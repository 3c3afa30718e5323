//! Computes the commands that turn one IPVS table into another.

use super::table::{Endpoint, RealServer, Service, ServiceKey, Settings, Table};
use std::collections::BTreeMap;
use std::fmt;

/// One command to the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a service without servers.
    AddService(ServiceKey, Settings),
    /// Updates a service, keeping its servers and connections.
    SetService(ServiceKey, Settings),
    /// Removes a service and its servers.
    RemoveService(ServiceKey),
    /// Adds a server to a service.
    AddServer(ServiceKey, Endpoint, RealServer),
    /// Updates a server, keeping its connections.
    SetServer(ServiceKey, Endpoint, RealServer),
    /// Removes a server. Its connections are no longer forwarded.
    RemoveServer(ServiceKey, Endpoint),
}

impl Change {
    /// The affected service.
    pub fn key(&self) -> &ServiceKey {
        match self {
            Self::AddService(key, _)
            | Self::SetService(key, _)
            | Self::RemoveService(key)
            | Self::AddServer(key, ..)
            | Self::SetServer(key, ..)
            | Self::RemoveServer(key, _) => key,
        }
    }

    /// Applies the change to a copy of the kernel's table.
    pub fn apply_to(&self, table: &mut Table) {
        match self {
            Self::AddService(key, settings) => {
                let new = Service { settings: settings.clone(), servers: BTreeMap::new() };
                table.entry(*key).or_insert(new);
            }
            Self::SetService(key, settings) => {
                table.entry(*key).and_modify(|service| service.settings.clone_from(settings));
            }
            Self::RemoveService(key) => drop(table.remove(key)),
            Self::AddServer(key, endpoint, server) | Self::SetServer(key, endpoint, server) => {
                if let Some(service) = table.get_mut(key) {
                    service.servers.insert(*endpoint, *server);
                }
            }
            Self::RemoveServer(key, endpoint) => {
                if let Some(service) = table.get_mut(key) {
                    service.servers.remove(endpoint);
                }
            }
        }
    }
}

/// Returns the fewest changes that turn `current` into `desired`.
///
/// Obsolete services are removed first, so they cannot capture packets meant for new ones. Within a service, servers
/// are added, then updated, then removed, so the service is never temporarily empty.
pub fn diff(current: &Table, desired: &Table) -> Vec<Change> {
    let obsolete = current.keys().filter(|key| !desired.contains_key(key));
    let mut changes: Vec<Change> = obsolete.map(|key| Change::RemoveService(*key)).collect();
    for (&key, Service { settings, servers }) in desired {
        match current.get(&key) {
            None => changes.push(Change::AddService(key, settings.clone())),
            Some(old) if old.settings != *settings => changes.push(Change::SetService(key, settings.clone())),
            Some(_) => {}
        }
        let no_servers = BTreeMap::new();
        let existing = current.get(&key).map_or(&no_servers, |old| &old.servers);
        let new = servers.iter().filter(|(endpoint, _)| !existing.contains_key(endpoint));
        changes.extend(new.map(|(endpoint, server)| Change::AddServer(key, *endpoint, *server)));
        let changed = servers.iter().filter(|(endpoint, new)| existing.get(endpoint).is_some_and(|old| old != *new));
        changes.extend(changed.map(|(endpoint, server)| Change::SetServer(key, *endpoint, *server)));
        let removed = existing.keys().filter(|endpoint| !servers.contains_key(endpoint));
        changes.extend(removed.map(|endpoint| Change::RemoveServer(key, *endpoint)));
    }
    changes
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddService(key, settings) => write!(f, "add service {key} with scheduler {}", settings.scheduler),
            Self::SetService(key, settings) => write!(f, "change service {key} to scheduler {}", settings.scheduler),
            Self::RemoveService(key) => write!(f, "remove service {key}"),
            Self::AddServer(key, endpoint, server) => {
                write!(f, "add server {endpoint} to {key} with weight {}", server.weight)
            }
            Self::SetServer(key, endpoint, server) => {
                write!(f, "change server {endpoint} of {key} to weight {}", server.weight)
            }
            Self::RemoveServer(key, endpoint) => write!(f, "remove server {endpoint} of {key}"),
        }
    }
}
