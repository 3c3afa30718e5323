//! Computes the commands that turn one IPVS table into another.

use super::table::{
    Endpoint, MAGLEV, MaglevEntry, MaglevLayout, RealServer, Service, ServiceKey, Settings, Table,
};
use derive_more::Display;
use std::collections::BTreeMap;

/// One command to the kernel.
#[derive(Clone, Debug, Display, PartialEq, Eq)]
pub enum Change {
    /// Adds a service without servers.
    #[display("add service {_0} with scheduler {}", _1.scheduler)]
    AddService(ServiceKey, Settings),
    /// Updates a service, keeping its servers and connections.
    #[display("change service {_0} to scheduler {}", _1.scheduler)]
    SetService(ServiceKey, Settings),
    /// Removes a service and its servers.
    #[display("remove service {_0}")]
    RemoveService(ServiceKey),
    /// Adds a server to a service.
    #[display("add server {_1} to {_0} with weight {}", _2.weight)]
    AddServer(ServiceKey, Endpoint, RealServer),
    /// Updates a server, keeping its connections.
    #[display("change server {_1} of {_0} to weight {}", _2.weight)]
    SetServer(ServiceKey, Endpoint, RealServer),
    /// Removes a server. Its connections are no longer forwarded.
    #[display("remove server {_1} of {_0}")]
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
                let new = || Service::new(settings.clone(), BTreeMap::new());
                apply_settings(table.entry(*key).or_insert_with(new), settings);
            }
            Self::SetService(key, settings) => {
                if let Some(service) = table.get_mut(key) {
                    apply_settings(service, settings);
                }
            }
            Self::RemoveService(key) => {
                table.remove(key);
            }
            Self::AddServer(key, endpoint, server) | Self::SetServer(key, endpoint, server) => {
                let Some(service) = table.get_mut(key) else {
                    return;
                };

                let previous = service.servers_mut().insert(*endpoint, *server);
                if let Some(layout) = &mut service.layout {
                    match previous {
                        None => layout.add(*endpoint, server.weight),
                        Some(_) => layout.set_weight(*endpoint, server.weight),
                    }
                }
            }
            Self::RemoveServer(key, endpoint) => {
                let Some(service) = table.get_mut(key) else {
                    return;
                };

                service.servers_mut().remove(endpoint);
                if let Some(layout) = &mut service.layout {
                    layout.remove(*endpoint);
                }
            }
        }
    }
}

/// Replaces the settings of `service`, and gives it a layout if its scheduler is `mh`.
///
/// A new layout omits the existing servers, because their order is unknown.
fn apply_settings(service: &mut Service, settings: &Settings) {
    service.settings.clone_from(settings);
    if settings.scheduler == MAGLEV {
        service.layout.get_or_insert_default();
    } else {
        service.layout = None;
    }
}

/// Returns the fewest changes that turn `current` into `desired`.
///
/// Obsolete services are removed first, so they cannot capture packets meant for new ones. Within a
/// service, servers are added, then updated, then removed, so the service is never temporarily
/// empty.
///
/// A desired [`MaglevLayout`] can require that servers are removed and added again, one at a time.
/// Their connections continue, because the kernel keeps a removed server for as long as connections
/// refer to it.
pub fn diff(current: &Table, desired: &Table) -> Vec<Change> {
    let obsolete = current.keys().filter(|key| !desired.contains_key(key));
    let mut changes: Vec<Change> = obsolete.map(|key| Change::RemoveService(*key)).collect();

    for (&key, service) in desired {
        let old = current.get(&key);
        // Shared servers are not visited, because `Arc` compares pointers first.
        if old != Some(service) {
            diff_service(key, old, service, &mut changes);
        }
    }

    changes
}

/// Appends the changes that turn `current` into `desired`.
fn diff_service(
    key: ServiceKey,
    current: Option<&Service>,
    desired: &Service,
    changes: &mut Vec<Change>,
) {
    let Service {
        settings,
        servers,
        layout,
        ..
    } = desired;
    let ends_fallback = current.is_some_and(|it| is_end_of_fallback(&it.settings, settings));
    match current {
        None => changes.push(Change::AddService(key, settings.clone())),
        Some(current) if current.settings != *settings && !ends_fallback => {
            changes.push(Change::SetService(key, settings.clone()));
        }
        Some(_) => {}
    }

    let no_servers = BTreeMap::new();
    let existing = current.map_or(&no_servers, |current| &*current.servers);
    if let Some(layout) = layout {
        changes.extend(arrange_servers(key, current, servers, layout));
    } else {
        for (&endpoint, &server) in servers.iter() {
            if !existing.contains_key(&endpoint) {
                changes.push(Change::AddServer(key, endpoint, server));
            }
        }
        for (&endpoint, &server) in servers.iter() {
            if existing.get(&endpoint).is_some_and(|old| *old != server) {
                changes.push(Change::SetServer(key, endpoint, server));
            }
        }
    }

    for &endpoint in existing.keys() {
        if !servers.contains_key(&endpoint) {
            changes.push(Change::RemoveServer(key, endpoint));
        }
    }

    // The flag is needed until no server has weight 0.
    if ends_fallback {
        changes.push(Change::SetService(key, settings.clone()));
    }
}

/// Whether `desired` clears the fallback flag of the same scheduler.
fn is_end_of_fallback(current: &Settings, desired: &Settings) -> bool {
    current.scheduler == desired.scheduler && current.flags.first && !desired.flags.first
}

/// Returns the changes that add and update `servers` so that they end up in `layout`.
///
/// The kernel can only append a server. The longest prefix of `layout` that is already in order
/// stays in place, and all later servers are removed and added again. A server is first given its
/// `last_weight`, and then its actual weight if that differs.
fn arrange_servers(
    key: ServiceKey,
    current: Option<&Service>,
    servers: &BTreeMap<Endpoint, RealServer>,
    layout: &MaglevLayout,
) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut remaining = current
        .and_then(|current| current.layout.as_ref())
        .into_iter()
        .flat_map(|layout| &layout.0);

    for &MaglevEntry {
        endpoint,
        last_weight,
    } in &layout.0
    {
        let Some(&server) = servers.get(&endpoint) else {
            continue;
        };
        let mut existing = current
            .and_then(|current| current.servers.get(&endpoint))
            .copied();
        let weighted = RealServer {
            weight: last_weight,
            ..server
        };

        // A failed search exhausts `remaining`, so all later servers are appended too.
        match remaining.find(|entry| entry.endpoint == endpoint) {
            Some(entry) if entry.last_weight == last_weight => {}
            Some(_) => {
                changes.push(Change::SetServer(key, endpoint, weighted));
                existing = Some(weighted);
            }
            None => {
                if existing.is_some() {
                    changes.push(Change::RemoveServer(key, endpoint));
                }
                changes.push(Change::AddServer(key, endpoint, weighted));
                existing = Some(weighted);
            }
        }

        if existing != Some(server) {
            changes.push(Change::SetServer(key, endpoint, server));
        }
    }

    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ipvs::{Forwarding, Protocol, SchedulerFlags};
    use std::assert_matches;

    #[test]
    fn fallback_flag_covers_the_whole_time_at_weight_zero() {
        let endpoint = Endpoint::from(std::net::SocketAddr::from(([10, 0, 0, 1], 80)));
        let table = |weight| {
            let settings = Settings {
                scheduler: "sh".to_owned(),
                flags: SchedulerFlags {
                    first: weight == 0,
                    ..SchedulerFlags::default()
                },
                one_packet: false,
                persistence: None,
            };
            let servers = [(endpoint, RealServer::new(Forwarding::Nat, weight))];
            let key = ServiceKey::Address(Protocol::Tcp, endpoint);
            Table::from([(key, Service::new(settings, BTreeMap::from(servers)))])
        };

        let drain = diff(&table(1), &table(0));
        assert_matches!(drain[..], [Change::SetService(..), Change::SetServer(..)]);
        let enable = diff(&table(0), &table(1));
        assert_matches!(enable[..], [Change::SetServer(..), Change::SetService(..)]);
    }
}
