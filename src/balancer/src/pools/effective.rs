//! Combines the configured real servers with the replicated pools.

use super::approval::ApprovalKey;
use hamesh_config::{Config, Departure, NamedServers, RealServerConfig, ServiceConfig};
use hamesh_mesh::pki::identity::Identity;
use hamesh_model::ipvs::{MAX_WEIGHT, Table};
use hamesh_state::pool::{ListedServer, Pool, Source};
use hamesh_state::state::State;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// The pools by service name.
type Pools = BTreeMap<String, Arc<Pool>>;

/// Returns `config` with the servers that `pools` add and remove, without verifying their approvals.
pub fn preview_pools(config: &Arc<Config>, pools: &BTreeMap<String, Arc<Pool>>) -> Arc<Config> {
    apply_pools(config, pools, &[])
}

/// Returns `config` with the servers that `pools` add and remove. Draining servers are included.
///
/// A listed server must have the approval of one of `keys`. Only a node without the CA key, such as
/// a witness, has no keys. It cannot verify the approvals, and accepts all servers.
fn apply_pools(config: &Arc<Config>, pools: &Pools, keys: &[ApprovalKey]) -> Arc<Config> {
    let mut effective = config.clone();
    for (name, pool) in pools {
        let Some(service) = config.services.get(name) else {
            continue;
        };

        let is_approved = |address, entry: &ListedServer| {
            let mut approvals = keys.iter().map(|key| key.approve(name, address));
            keys.is_empty() || approvals.any(|approval| approval == entry.approval)
        };
        let servers = effective_servers(service, pool, is_approved);

        if let Some(service) = Arc::make_mut(&mut effective).services.get_mut(name) {
            service.servers = servers;
            service.added = pool.added().collect();
            service.removed = pool.excluded.iter().copied().collect();
        }
    }

    effective
}

/// Lists the configured servers of `service` in their order, and then the others by address.
fn effective_servers(
    service: &ServiceConfig,
    pool: &Pool,
    is_approved: impl Fn(SocketAddr, &ListedServer) -> bool,
) -> Vec<RealServerConfig> {
    let current = pool.lists.iter().flat_map(|(source, list)| {
        let entries = list.iter();
        entries.map(move |(address, entry)| (*address, source, entry))
    });
    let former = pool.draining.iter().filter_map(|(address, drain)| {
        let (source, entry) = drain.former.as_ref()?;
        Some((*address, source, entry))
    });

    let mut lowest_priorities = BTreeMap::new();
    for (source, list) in &pool.lists {
        if let Some(lowest) = list.values().map(|entry| entry.priority).min() {
            lowest_priorities.insert(source, lowest);
        }
    }

    let mut listed = BTreeMap::<_, RealServerConfig>::new();
    for (address, source, entry) in current.chain(former) {
        if !is_approved(address, entry) {
            continue;
        }
        let Some(mut server) = listed_server(service, address, source, entry) else {
            continue;
        };

        let lowest_priority = lowest_priorities.get(source).copied().unwrap_or(0);
        server.srv_priority = entry.priority.saturating_sub(lowest_priority);
        server.departure = find_departure(service, pool, address, source);

        // Within a tier, the operator's list comes first, and so takes precedence.
        let known = listed.get(&address);
        if known.is_none_or(|known| server.tier() < known.tier()) {
            listed.insert(address, server);
        }
    }

    let mut servers = Vec::new();
    for configured in &service.servers {
        listed.remove(&configured.address);
        let weight = operator_weight(pool, configured.address).unwrap_or(configured.weight);
        let is_removed = !pool.is_in_use(configured.address, true);
        servers.push(RealServerConfig {
            weight,
            departure: is_removed.then_some(Departure::Removed),
            ..configured.clone()
        });
    }
    servers.extend(listed.into_values());

    servers.retain(|server| !server.is_removed() || pool.draining.contains_key(&server.address));
    servers
}

/// Returns why a `server` that is or was in the list of `source` has left the pool, if it has.
fn find_departure(
    service: &ServiceConfig,
    pool: &Pool,
    server: SocketAddr,
    source: &Source,
) -> Option<Departure> {
    if pool.is_in_use(server, false) {
        None
    } else if pool.is_dropped(server) && find_name(service, source).is_some() {
        Some(Departure::Dropped)
    } else {
        Some(Departure::Removed)
    }
}

/// Returns the entry of `service` for the DNS name `source`.
fn find_name<'a>(service: &'a ServiceConfig, source: &Source) -> Option<&'a NamedServers> {
    let mut names = service.named_servers.iter();
    names.find(|named| Source::Dns(named.name.to_string()) == *source)
}

fn operator_weight(pool: &Pool, server: SocketAddr) -> Option<u32> {
    let weight = pool.lists.get(&Source::Operator)?.get(&server)?.weight?;
    Some(weight.min(MAX_WEIGHT))
}

/// Builds the server for an `entry` of the list of `source`, unless `service` cannot use it.
fn listed_server(
    service: &ServiceConfig,
    address: SocketAddr,
    source: &Source,
    entry: &ListedServer,
) -> Option<RealServerConfig> {
    let named = find_name(service, source);
    let settings = named
        .map(|named| &named.settings)
        .or(service.server_defaults.as_ref())?;
    service.check_server(address, settings.forwarding).ok()?;

    // A name that has left the configuration keeps its list until the new names have been resolved.
    // It may have been a backup, whose servers must not become primary meanwhile.
    let is_former_name = named.is_none() && *source != Source::Operator;

    Some(RealServerConfig {
        address,
        is_backup: settings.is_backup || is_former_name,
        weight: entry.weight.unwrap_or(settings.weight).min(MAX_WEIGHT),
        ..settings.clone()
    })
}

/// Applies the pools to the configuration, and caches the result.
pub struct EffectiveConfig {
    identity: Arc<Identity>,
    /// All keys that this process has found. During a CA rotation, it can receive the new CA before
    /// it has applied the entry with the sealed key.
    keys: Vec<ApprovalKey>,
    /// Set from [`Self::resume`] until this process has registered.
    resumed: Option<ResumedTable>,
    cached: Option<CachedResult>,
}

/// The IPVS services that the previous process has left.
struct ResumedTable {
    table: Table,
    /// The start counter of this process.
    incarnation: u64,
}

/// An effective configuration and its inputs.
struct CachedResult {
    config: Arc<Config>,
    pools: Pools,
    effective: Arc<Config>,
}

impl EffectiveConfig {
    /// Creates an empty cache. The CA key in `identity` verifies the approvals.
    pub fn new(identity: Arc<Identity>) -> Self {
        Self {
            identity,
            keys: Vec::new(),
            resumed: None,
            cached: None,
        }
    }

    /// Keeps the servers in `table` until this node has registered with `incarnation`. Call this
    /// before [`Self::get`].
    ///
    /// The state that is read from disk can lack the last changes. A restart would otherwise drop
    /// the connections of a server that has just been added.
    pub fn resume(&mut self, table: Table, incarnation: u64) {
        if !table.is_empty() {
            self.resumed = Some(ResumedTable { table, incarnation });
        }
    }

    /// Returns `config` with the servers that the pools in `state` add and remove.
    ///
    /// The result is the same `Arc` for as long as the inputs are unchanged.
    pub fn get(&mut self, config: &Arc<Config>, state: &State) -> Arc<Config> {
        let has_new_key = self.learn_key(state);
        let has_caught_up = self.finish_resuming(state);

        // Without a cached copy, a reload frees the old configuration at once.
        if state.pools.is_empty() && self.resumed.is_none() {
            self.cached = None;
            return config.clone();
        }

        if !has_new_key
            && !has_caught_up
            && let Some(cached) = &self.cached
            && Arc::ptr_eq(&cached.config, config)
            && cached.pools == state.pools
        {
            return cached.effective.clone();
        }

        let mut effective = apply_pools(config, &state.pools, &self.keys);
        if let Some(resumed) = &self.resumed {
            keep_programmed_servers(&mut effective, &resumed.table);
        }

        self.cached = Some(CachedResult {
            config: config.clone(),
            pools: state.pools.clone(),
            effective: effective.clone(),
        });
        effective
    }

    /// Drops the resumed table once `state` lists this process. Returns true if it does so now.
    fn finish_resuming(&mut self, state: &State) -> bool {
        let node = self.identity.record.id;
        self.resumed
            .take_if(|resumed| state.is_registered(node, resumed.incarnation))
            .is_some()
    }

    /// Returns true if the current approval key was not known before.
    fn learn_key(&mut self, state: &State) -> bool {
        if state.pools.is_empty() {
            return false;
        }
        let Some(key) = ApprovalKey::of(&self.identity, state) else {
            return false;
        };

        let is_new = !self.keys.contains(&key);
        if is_new {
            self.keys.push(key);
        }
        is_new
    }
}

/// Adds the servers that `table` has and `config` lacks, with their programmed weights.
fn keep_programmed_servers(config: &mut Arc<Config>, table: &Table) {
    for (name, service) in &config.clone().services {
        let Some(programmed) = service.listen.iter().find_map(|key| table.get(key)) else {
            continue;
        };
        let Some(defaults) = &service.server_defaults else {
            continue;
        };

        let mut missing = BTreeMap::clone(&programmed.servers);
        for server in &service.servers {
            missing.remove(&server.address.into());
        }
        if let Some((address, _)) = service.sorry_server {
            missing.remove(&address.into());
        }

        for (endpoint, entry) in missing {
            let server = RealServerConfig {
                address: SocketAddr::new(endpoint.ip, endpoint.port),
                weight: entry.weight,
                forwarding: entry.forwarding,
                ..defaults.clone()
            };
            if let Some(service) = Arc::make_mut(config).services.get_mut(name) {
                service.servers.push(server);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::resolve_config;
    use hamesh_mesh::pki::authority::Authority;
    use hamesh_model::ipvs::{Forwarding, RealServer, Service, Settings};
    use hamesh_state::command::ClusterId;
    use hamesh_state::pool::{Approval, PoolChange};

    const NAME: &str = "app.example.com:80";
    /// Comes before [`NAME`] in a pool.
    const BACKUP_NAME: &str = "aaa.example.com:80";

    fn config() -> Arc<Config> {
        resolve_config(&format!(
            "[service.web]\nlisten = '203.0.113.10:80'\nforwarding = 'direct'\n\
             check = {{ tcp = {{}} }}\n\
             server = [{{ address = '10.0.5.1:80', weight = 2 }}, \
             {{ address = '{NAME}', weight = 3 }}, \
             {{ address = '{BACKUP_NAME}', backup = true }}]"
        ))
    }

    fn key() -> ApprovalKey {
        let authority = Authority::create(ClusterId(7)).unwrap();
        ApprovalKey::find(&authority, &State::default())
    }

    fn entry(key: &ApprovalKey, address: &str, weight: Option<u32>) -> (SocketAddr, ListedServer) {
        let address = address.parse().unwrap();
        let approval = key.approve("web", address);
        (
            address,
            ListedServer {
                weight,
                priority: 0,
                approval,
            },
        )
    }

    /// Resolves `name` to the servers with these last octets and priorities.
    fn resolve(key: &ApprovalKey, name: &str, servers: &[(u8, u16)]) -> PoolChange {
        let servers = servers.iter().map(|&(octet, priority)| {
            let (address, entry) = entry(key, &format!("10.0.5.{octet}:80"), None);
            (address, ListedServer { priority, ..entry })
        });

        PoolChange::Resolve {
            name: name.to_owned(),
            servers: servers.collect(),
        }
    }

    fn add((address, entry): (SocketAddr, ListedServer)) -> PoolChange {
        PoolChange::Add(address, entry)
    }

    /// Describes each server by its address and weight, and marks those that are not primary.
    fn describe(config: &Config) -> Vec<String> {
        let servers = config.services["web"].servers.iter();
        servers
            .inspect(|server| assert_eq!(server.checks.len(), 1))
            .map(|server| {
                let mark = match server.departure {
                    Some(Departure::Removed) => " removed",
                    Some(Departure::Dropped) => " dropped",
                    None if server.is_backup => " backup",
                    None if server.srv_priority > 0 => &format!(" +{}", server.srv_priority),
                    None => "",
                };
                format!("{} {}{mark}", server.address, server.weight)
            })
            .collect()
    }

    fn servers_after(key: &ApprovalKey, changes: &[PoolChange]) -> Vec<String> {
        let mut pool = Pool::default();
        for (index, change) in (1..).zip(changes) {
            pool.apply(change, index).unwrap();
        }

        let pools = Pools::from([("web".to_owned(), Arc::new(pool))]);
        describe(&apply_pools(&config(), &pools, std::slice::from_ref(key)))
    }

    #[test]
    fn listed_server_has_the_settings_of_its_source() {
        let key = key();
        let resolved = PoolChange::Resolve {
            name: NAME.to_owned(),
            servers: ["10.0.5.1:80", "10.0.5.3:80"]
                .map(|address| entry(&key, address, None))
                .into(),
        };
        let changes = [
            resolved,
            add(entry(&key, "10.0.5.2:80", None)),
            add(entry(&key, "10.0.5.4:80", Some(9))),
        ];

        let expected = ["1:80 2", "2:80 1", "3:80 3", "4:80 9"].map(|it| format!("10.0.5.{it}"));
        assert_eq!(servers_after(&key, &changes), expected);
    }

    #[test]
    fn removed_server_is_listed_until_its_drain_ends() {
        let key = key();
        let (configured, _) = entry(&key, "10.0.5.1:80", None);
        let added = entry(&key, "10.0.5.2:80", None);
        let remove = |server| PoolChange::Remove {
            server,
            is_configured: server == configured,
        };

        let mut changes = vec![add(added), remove(configured), remove(added.0)];
        let draining = ["10.0.5.1:80 2 removed", "10.0.5.2:80 1 removed"];
        assert_eq!(servers_after(&key, &changes), draining);

        changes.push(PoolChange::FinishDrains {
            until: 3,
            kept: [].into(),
            configured: [configured].into(),
        });
        assert!(servers_after(&key, &changes).is_empty());
    }

    #[test]
    fn lowest_priority_is_primary_even_if_a_backup_name_lists_the_server() {
        let key = key();
        let changes = [
            resolve(&key, NAME, &[(2, 10), (3, 30)]),
            resolve(&key, BACKUP_NAME, &[(2, 0), (4, 0)]),
        ];

        let expected = ["10.0.5.2:80 3", "10.0.5.3:80 3 +20", "10.0.5.4:80 1 backup"];
        assert_eq!(servers_after(&key, &changes)[1..], expected);
    }

    #[test]
    fn dropped_server_is_a_fallback_until_an_operator_removes_it() {
        let key = key();
        let mut changes = vec![
            resolve(&key, NAME, &[(2, 0)]),
            resolve(&key, NAME, &[(3, 0)]),
        ];
        assert_eq!(servers_after(&key, &changes)[1], "10.0.5.2:80 3 dropped");

        changes.push(PoolChange::Remove {
            server: "10.0.5.2:80".parse().unwrap(),
            is_configured: false,
        });
        assert_eq!(servers_after(&key, &changes)[1], "10.0.5.2:80 3 removed");
    }

    #[test]
    fn servers_of_a_former_name_are_backups_and_then_removed() {
        let key = key();
        let mut changes = vec![resolve(&key, "old:80", &[(2, 0)])];
        assert_eq!(servers_after(&key, &changes)[1], "10.0.5.2:80 1 backup");

        changes.push(resolve(&key, "old:80", &[]));
        assert_eq!(servers_after(&key, &changes)[1], "10.0.5.2:80 1 removed");
    }

    #[test]
    fn unapproved_or_unusable_server_is_ignored_even_while_it_drains() {
        let key = key();
        let (server, mut forged) = entry(&key, "10.0.5.66:80", None);
        forged.approval = Approval::default();
        let mut changes = vec![
            PoolChange::Add(server, forged),
            add(entry(&key, "10.0.5.2:8080", None)),
            add(entry(&key, "[2001:db8::2]:80", None)),
        ];
        assert_eq!(servers_after(&key, &changes), ["10.0.5.1:80 2"]);

        changes.push(PoolChange::Remove {
            server,
            is_configured: false,
        });
        assert_eq!(servers_after(&key, &changes), ["10.0.5.1:80 2"]);
    }

    #[test]
    fn programmed_server_is_kept_beside_an_old_state() {
        let mut config = config();
        let address: SocketAddr = "10.0.5.7:80".parse().unwrap();
        let settings = Settings {
            scheduler: "wlc".to_owned(),
            flags: Default::default(),
            one_packet: false,
            persistence: None,
        };
        let service = Service {
            settings,
            servers: Arc::new([(address.into(), RealServer::new(Forwarding::Direct, 5))].into()),
            layout: None,
            eviction: Default::default(),
        };
        let table = Table::from([(config.services["web"].listen[0], service)]);

        keep_programmed_servers(&mut config, &table);
        assert_eq!(describe(&config), ["10.0.5.1:80 2", "10.0.5.7:80 5"]);
    }
}
