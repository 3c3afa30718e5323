//! Combines the configured real servers with the replicated pools.

use crate::cluster::approval::ApprovalKey;
use hamesh_config::{Config, RealServerConfig, ServiceConfig};
use hamesh_mesh::pki::identity::Identity;
use hamesh_model::ipvs::{MAX_WEIGHT, Table};
use hamesh_state::pool::{ListedServer, Pool, Source};
use hamesh_state::state::State;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// The pools by service name.
type Pools = BTreeMap<String, Arc<Pool>>;

/// Returns `config` with the servers that `pools` add and remove. Draining servers are included.
///
/// A listed server must have the approval of one of `keys`. Without any key, all are accepted.
pub fn apply_pools(config: &Arc<Config>, pools: &Pools, keys: &[ApprovalKey]) -> Arc<Config> {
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

    // The operator's list comes first, and so takes precedence.
    let mut listed = BTreeMap::new();
    for (address, source, entry) in current.chain(former) {
        if !listed.contains_key(&address)
            && is_approved(address, entry)
            && let Some(server) = listed_server(service, address, source, entry)
        {
            listed.insert(address, server);
        }
    }

    let mut servers = Vec::new();
    for configured in &service.servers {
        listed.remove(&configured.address);
        let weight = operator_weight(pool, configured.address).unwrap_or(configured.weight);
        servers.push(RealServerConfig {
            weight,
            is_leaving: !pool.is_in_use(configured.address, true),
            ..configured.clone()
        });
    }
    servers.extend(listed.into_values().map(|server| RealServerConfig {
        is_leaving: !pool.is_in_use(server.address, false),
        ..server
    }));

    servers.retain(|server| !server.is_leaving || pool.draining.contains_key(&server.address));
    servers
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
    let mut named = service.named_servers.iter();
    let named = named.find(|named| Source::Dns(named.name.to_string()) == *source);
    let settings = named
        .map(|named| &named.settings)
        .or(service.server_defaults.as_ref())?;
    service.check_server(address, settings.forwarding).ok()?;

    Some(RealServerConfig {
        address,
        weight: entry.weight.unwrap_or(settings.weight).min(MAX_WEIGHT),
        ..settings.clone()
    })
}

/// Follows the configuration and the replicated state on a director.
pub struct EffectiveConfig {
    identity: Arc<Identity>,
    /// The start counter of this process.
    incarnation: u64,
    /// All keys that this process has found. During a CA rotation, it can receive the new CA before
    /// it has applied the entry with the sealed key.
    keys: Vec<ApprovalKey>,
    /// The IPVS table of the previous process, until this one has registered.
    ///
    /// The state that is read from disk can lack the last changes. The servers in the table are
    /// therefore kept, so that a restart drops no connection.
    resumed: Option<Table>,
    /// The inputs of the last result.
    inputs: Option<(Arc<Config>, Pools)>,
}

impl EffectiveConfig {
    /// `resumed` has the IPVS services that the previous process has left.
    pub fn new(identity: Arc<Identity>, incarnation: u64, resumed: Table) -> Self {
        Self {
            identity,
            incarnation,
            keys: Vec::new(),
            resumed: (!resumed.is_empty()).then_some(resumed),
            inputs: None,
        }
    }

    /// Returns the configuration to use, unless it equals the previous result.
    pub fn update(&mut self, config: &Arc<Config>, state: &State) -> Option<Arc<Config>> {
        let has_new_key = self.learn_key(state);

        let member = state.members.get(&self.identity.record.id);
        let is_registered = member.is_some_and(|member| member.incarnation == self.incarnation);
        let has_caught_up = self.resumed.take_if(|_| is_registered).is_some();

        let is_unchanged = self.inputs.as_ref().is_some_and(|(old_config, old_pools)| {
            Arc::ptr_eq(old_config, config) && *old_pools == state.pools
        });
        if is_unchanged && !has_new_key && !has_caught_up {
            return None;
        }

        self.inputs = Some((config.clone(), state.pools.clone()));
        let mut effective = apply_pools(config, &state.pools, &self.keys);
        if let Some(table) = &self.resumed {
            keep_programmed_servers(&mut effective, table);
        }
        Some(effective)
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
        let programmed = service.listen.iter().find_map(|key| table.get(key));
        let (Some(programmed), Some(defaults)) = (programmed, &service.server_defaults) else {
            continue;
        };

        let mut missing = BTreeMap::clone(&programmed.servers);
        let sorry_server = service.sorry_server.map(|(address, _)| address);
        for address in service
            .servers
            .iter()
            .map(|it| it.address)
            .chain(sorry_server)
        {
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
    use std::time::Duration;

    const NAME: &str = "app.example.com:80";

    fn config() -> Arc<Config> {
        resolve_config(&format!(
            "[service.web]\nlisten = '203.0.113.10:80'\nforwarding = 'direct'\n\
             check = {{ tcp = {{}} }}\n\
             server = [{{ address = '10.0.5.1:80', weight = 2 }}, \
             {{ address = '{NAME}', weight = 3 }}]"
        ))
    }

    fn key() -> ApprovalKey {
        let authority = Authority::create(ClusterId(7), Duration::ZERO).unwrap();
        ApprovalKey::find(&authority, &State::default())
    }

    fn entry(key: &ApprovalKey, address: &str, weight: Option<u32>) -> (SocketAddr, ListedServer) {
        let address = address.parse().unwrap();
        let approval = key.approve("web", address);
        (address, ListedServer { weight, approval })
    }

    fn add((address, entry): (SocketAddr, ListedServer)) -> PoolChange {
        PoolChange::Add(address, entry)
    }

    /// Describes each server by its address and weight, and marks those that drain.
    fn describe(config: &Config) -> Vec<String> {
        let servers = config.services["web"].servers.iter();
        servers
            .inspect(|server| assert_eq!(server.checks.len(), 1))
            .map(|server| {
                let mark = if server.is_leaving { " leaving" } else { "" };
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
        let draining = ["10.0.5.1:80 2 leaving", "10.0.5.2:80 1 leaving"];
        assert_eq!(servers_after(&key, &changes), draining);

        changes.push(PoolChange::FinishDrains {
            until: 3,
            configured: [configured].into(),
        });
        assert!(servers_after(&key, &changes).is_empty());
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
