//! The real servers of a service that do not come from its configuration: those that an operator
//! has added or removed at run time, and those that DNS names resolve to.
//!
//! A server that leaves the pool *drains* first. It stays known, with weight 0, until a director
//! proposes [`PoolChange::FinishDrains`].

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The most servers in one list. A whole list is one log entry, of up to 47 bytes per server.
pub const MAX_LISTED_SERVERS: usize = 1000;

/// A message authentication code, with which a director has approved a server for a service.
///
/// A witness can write the log, but cannot compute this value. Directors ignore a server without a
/// valid one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Approval(pub [u8; 16]);

/// The settings that a list has for one of its servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ListedServer {
    /// Replaces the configured weight.
    pub weight: Option<u32>,
    /// The priority of its SRV record, or 0. The lowest is used first (RFC 2782).
    pub priority: u16,
    /// Shows that a director has added the server.
    pub approval: Approval,
}

/// Servers by address.
pub type ServerList = BTreeMap<SocketAddr, ListedServer>;

/// The origin of a list of servers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Source {
    /// `hamesh service add`, or the API.
    Operator,
    /// The last successful lookup of this name, which is written as in the configuration.
    Dns(String),
}

/// The changes to one service's configured servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Pool {
    /// The servers to use in addition to the configured ones. No list is empty.
    pub lists: BTreeMap<Source, ServerList>,
    /// The servers that an operator has removed, although the configuration or DNS lists them.
    pub excluded: BTreeSet<SocketAddr>,
    /// The servers that have left a list or been excluded, and may still have connections.
    pub draining: BTreeMap<SocketAddr, Drain>,
}

/// The drain of a server that has left the pool.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Drain {
    /// The log index at which the drain began.
    pub since: u64,
    /// The list that the server has left, and its entry there. `None` if it was only excluded.
    pub former: Option<(Source, ListedServer)>,
}

/// A change to a [`Pool`]. Applying one twice in a row has no further effect.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PoolChange {
    /// Adds a server to the operator's list, and ends its exclusion.
    Add(SocketAddr, ListedServer),
    /// Removes a server from the operator's list.
    Remove {
        /// The server's address.
        server: SocketAddr,
        /// Whether the configuration lists the server, so that it must be excluded too.
        is_configured: bool,
    },
    /// Ends the exclusion of a server that the configuration or DNS lists.
    Restore(SocketAddr),
    /// Discards the operator's list and exclusions.
    Reset,
    /// Makes these the only servers in use.
    Replace {
        /// The operator's new list.
        servers: ServerList,
        /// The servers that the configuration lists.
        configured: BTreeSet<SocketAddr>,
    },
    /// Replaces the result of a lookup.
    Resolve {
        /// The name that was looked up.
        name: String,
        /// Empty only if the configuration no longer has the name, or all its servers are refused.
        servers: ServerList,
    },
    /// Forgets the servers that have drained.
    FinishDrains {
        /// Only the drains that began at or before this log index end, so that a delayed command
        /// does not end a later drain.
        until: u64,
        /// The servers whose drains continue nevertheless.
        kept: BTreeSet<SocketAddr>,
        /// The draining servers that the configuration lists.
        configured: BTreeSet<SocketAddr>,
    },
}

/// A list would exceed [`MAX_LISTED_SERVERS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a service takes at most {MAX_LISTED_SERVERS} servers from the API or from one DNS name")]
pub struct PoolFull;

impl PoolChange {
    /// Whether an operator has requested the change. The directors make the others by themselves.
    pub fn is_by_operator(&self) -> bool {
        !matches!(self, Self::Resolve { .. } | Self::FinishDrains { .. })
    }
}

impl Pool {
    /// Whether the pool leaves the configuration unchanged.
    pub fn is_empty(&self) -> bool {
        self.lists.is_empty() && self.excluded.is_empty() && self.draining.is_empty()
    }

    /// The servers that an operator has added.
    pub fn added(&self) -> impl Iterator<Item = SocketAddr> {
        let list = self.lists.get(&Source::Operator);
        list.into_iter().flat_map(ServerList::keys).copied()
    }

    /// Whether an operator has added or removed a server.
    pub fn has_operator_changes(&self) -> bool {
        self.lists.contains_key(&Source::Operator) || !self.excluded.is_empty()
    }

    /// Whether `server` receives new connections, given whether the configuration lists it.
    pub fn is_in_use(&self, server: SocketAddr, is_configured: bool) -> bool {
        (is_configured || self.is_listed(server)) && !self.excluded.contains(&server)
    }

    /// Whether the operator or a DNS name lists `server`, even if it is excluded.
    pub fn is_listed(&self, server: SocketAddr) -> bool {
        self.lists.values().any(|list| list.contains_key(&server))
    }

    /// Whether `server` drains only because a DNS name no longer lists it.
    pub fn is_dropped(&self, server: SocketAddr) -> bool {
        let drain = self.draining.get(&server);
        let former = drain.and_then(|drain| drain.former.as_ref());
        matches!(former, Some((Source::Dns(_), _))) && !self.excluded.contains(&server)
    }

    /// Applies `change`, the command at log index `index`. After an error, the pool is unchanged.
    pub fn apply(&mut self, change: &PoolChange, index: u64) -> Result<(), PoolFull> {
        match change {
            PoolChange::Add(server, entry) => {
                let mut list = self.operator_list();
                list.insert(*server, *entry);
                self.replace_list(Source::Operator, list, index)?;
                self.excluded.remove(server);
            }
            &PoolChange::Remove {
                server,
                is_configured,
            } => {
                let mut list = self.operator_list();
                list.remove(&server);
                self.replace_list(Source::Operator, list, index)?;
                if self.is_in_use(server, is_configured) || self.is_dropped(server) {
                    self.exclude(server, index);
                }
            }
            PoolChange::Restore(server) => self.restore(*server),
            PoolChange::Reset => {
                self.replace_list(Source::Operator, ServerList::new(), index)?;
                for server in self.excluded.clone() {
                    self.restore(server);
                }
            }
            PoolChange::Replace {
                servers,
                configured,
            } => self.replace_all(servers, configured, index)?,
            PoolChange::Resolve { name, servers } => {
                self.replace_list(Source::Dns(name.clone()), servers.clone(), index)?;
            }
            PoolChange::FinishDrains { until, kept, .. } => {
                self.draining
                    .retain(|server, drain| drain.since > *until || kept.contains(server));
            }
        }

        self.end_drains_of_listed_servers();
        Ok(())
    }

    /// Replaces the operator's list and exclusions at log index `index`. The servers that leave the
    /// pool drain. After an error, the pool is unchanged.
    pub(crate) fn adopt(
        &mut self,
        added: &ServerList,
        excluded: &BTreeSet<SocketAddr>,
        index: u64,
    ) -> Result<(), PoolFull> {
        self.replace_list(Source::Operator, added.clone(), index)?;

        for server in &self.excluded - excluded {
            self.restore(server);
        }
        for server in excluded - &self.excluded {
            self.exclude(server, index);
        }

        self.end_drains_of_listed_servers();
        Ok(())
    }

    /// The servers that an operator has added, with their settings.
    pub fn operator_list(&self) -> ServerList {
        let list = self.lists.get(&Source::Operator);
        list.cloned().unwrap_or_default()
    }

    /// Makes `servers` the operator's list, and excludes all other servers that are known now.
    fn replace_all(
        &mut self,
        servers: &ServerList,
        configured: &BTreeSet<SocketAddr>,
        index: u64,
    ) -> Result<(), PoolFull> {
        self.replace_list(Source::Operator, servers.clone(), index)?;

        // The list of a DNS name stays until every director has dropped the name from its
        // configuration. Its servers must not remain in use meanwhile.
        let mut unwanted = configured.clone();
        unwanted.extend(self.lists.values().flat_map(ServerList::keys));
        unwanted.retain(|server| !servers.contains_key(server));

        self.excluded.retain(|server| unwanted.contains(server));
        for server in &unwanted - &self.excluded {
            self.exclude(server, index);
        }

        Ok(())
    }

    /// Replaces the list of `source`, and starts to drain the servers that it loses.
    fn replace_list(
        &mut self,
        source: Source,
        list: ServerList,
        index: u64,
    ) -> Result<(), PoolFull> {
        if list.len() > MAX_LISTED_SERVERS {
            return Err(PoolFull);
        }

        for (server, entry) in self.lists.remove(&source).unwrap_or_default() {
            if list.contains_key(&server) {
                continue;
            }

            let former = Some((source.clone(), entry));
            if !self.excluded.contains(&server) {
                let drain = Drain {
                    since: index,
                    former,
                };
                self.draining.insert(server, drain);
            } else if let Some(drain) = self.draining.get_mut(&server) {
                // The drain began with the exclusion, and does not start again.
                drain.former = former;
            }
        }

        if !list.is_empty() {
            self.lists.insert(source, list);
        }
        Ok(())
    }

    fn exclude(&mut self, server: SocketAddr, index: u64) {
        // Only its former entry describes a dropped server.
        let former = if self.is_dropped(server) {
            self.draining.remove(&server).and_then(|drain| drain.former)
        } else {
            None
        };

        self.excluded.insert(server);
        let drain = Drain {
            since: index,
            former,
        };
        self.draining.insert(server, drain);
    }

    fn restore(&mut self, server: SocketAddr) {
        self.excluded.remove(&server);

        // A server that has also left its list keeps draining.
        let drain = self.draining.get(&server);
        if drain.is_some_and(|drain| drain.former.is_none()) {
            self.draining.remove(&server);
        }
    }

    /// Ends the drain of each server that has returned, or that another list still has.
    fn end_drains_of_listed_servers(&mut self) {
        let mut draining = std::mem::take(&mut self.draining);
        draining.retain(|server, _| !self.is_in_use(*server, false));
        self.draining = draining;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY: ListedServer = ListedServer {
        weight: None,
        priority: 0,
        approval: Approval([0; 16]),
    };

    fn server(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 5, 1], port))
    }

    fn list(ports: impl IntoIterator<Item = u16>) -> ServerList {
        let servers = ports.into_iter().map(|port| (server(port), ENTRY));
        servers.collect()
    }

    fn resolve(ports: &[u16]) -> PoolChange {
        PoolChange::Resolve {
            name: "app:80".into(),
            servers: list(ports.iter().copied()),
        }
    }

    fn remove(port: u16, is_configured: bool) -> PoolChange {
        PoolChange::Remove {
            server: server(port),
            is_configured,
        }
    }

    fn finish(until: u64) -> PoolChange {
        PoolChange::FinishDrains {
            until,
            kept: BTreeSet::new(),
            configured: BTreeSet::new(),
        }
    }

    /// Applies each change twice, as a retry would, at the indexes from 1.
    fn after(changes: &[PoolChange]) -> Pool {
        let mut pool = Pool::default();
        for (index, change) in (1..).zip(changes) {
            pool.apply(change, index).unwrap();
            let once = pool.clone();
            pool.apply(change, index + 100).unwrap();
            assert_eq!(pool, once, "{change:?} is not idempotent");
        }
        pool
    }

    /// The ports that are in use, and those that drain. Port 1 is configured.
    fn ports(pool: &Pool) -> (Vec<u16>, Vec<u16>) {
        let used = (1..10).filter(|port| pool.is_in_use(server(*port), *port == 1));
        let draining = pool.draining.keys().map(SocketAddr::port);
        (used.collect(), draining.collect())
    }

    #[test]
    fn removed_server_drains_and_then_leaves_no_trace() {
        let mut changes = vec![PoolChange::Add(server(2), ENTRY), remove(2, false)];
        assert_eq!(ports(&after(&changes)), (vec![1], vec![2]));

        changes.push(finish(2));
        assert!(after(&changes).is_empty());
    }

    #[test]
    fn delayed_end_of_a_drain_does_not_end_the_next_one() {
        let add = PoolChange::Add(server(2), ENTRY);
        let twice = [add.clone(), remove(2, false), add, remove(2, false)];
        assert_eq!(ports(&after(&twice[..3])), (vec![1, 2], vec![]));

        let pool = after(&[&twice[..], &[finish(2)]].concat());
        assert_eq!(ports(&pool), (vec![1], vec![2]));
    }

    #[test]
    fn configured_or_resolved_server_stays_removed_until_it_is_added() {
        let mut changes = vec![resolve(&[2, 3]), remove(1, true), remove(2, false)];
        assert_eq!(ports(&after(&changes)), (vec![3], vec![1, 2]));

        changes.extend([finish(3), resolve(&[2, 4])]);
        assert_eq!(ports(&after(&changes)), (vec![4], vec![3]));

        changes.push(PoolChange::Add(server(1), ENTRY));
        assert_eq!(ports(&after(&changes)), (vec![1, 4], vec![3]));
    }

    #[test]
    fn removal_of_a_dropped_server_excludes_it_and_continues_its_drain() {
        let mut changes = vec![resolve(&[2]), resolve(&[3])];
        assert!(after(&changes).is_dropped(server(2)));

        changes.push(remove(2, false));
        let pool = after(&changes);
        assert!(!pool.is_dropped(server(2)));
        assert!(pool.draining[&server(2)].former.is_some());

        changes.push(resolve(&[2, 3]));
        assert_eq!(ports(&after(&changes)), (vec![1, 3], vec![2]));
    }

    #[test]
    fn kept_drain_outlasts_a_later_one() {
        let finish = PoolChange::FinishDrains {
            until: 3,
            kept: [server(2)].into(),
            configured: BTreeSet::new(),
        };
        let pool = after(&[resolve(&[2]), resolve(&[3]), remove(1, true), finish]);
        assert_eq!(ports(&pool), (vec![3], vec![2]));
    }

    #[test]
    fn restored_server_follows_its_source_again() {
        let mut changes = vec![
            resolve(&[2]),
            remove(2, false),
            PoolChange::Restore(server(2)),
        ];
        assert_eq!(ports(&after(&changes)), (vec![1, 2], vec![]));

        changes.push(resolve(&[3]));
        assert_eq!(ports(&after(&changes)), (vec![1, 3], vec![2]));
    }

    #[test]
    fn reset_returns_to_the_configuration_and_dns() {
        let pool = after(&[
            resolve(&[2]),
            remove(1, true),
            remove(2, false),
            PoolChange::Add(server(3), ENTRY),
            PoolChange::Reset,
        ]);
        assert_eq!(ports(&pool), (vec![1, 2], vec![3]));
        assert!(!pool.has_operator_changes());
    }

    #[test]
    fn server_in_two_lists_stays_until_it_has_left_both() {
        let pool = after(&[
            resolve(&[2, 3]),
            PoolChange::Add(server(2), ENTRY),
            resolve(&[3]),
        ]);
        assert_eq!(ports(&pool), (vec![1, 2, 3], vec![]));
    }

    #[test]
    fn replacement_leaves_exactly_its_servers_in_use() {
        let replace = |ports: [u16; 2]| PoolChange::Replace {
            servers: list(ports),
            configured: [server(1)].into(),
        };
        let mut changes = vec![
            resolve(&[2, 3]),
            PoolChange::Add(server(4), ENTRY),
            replace([3, 5]),
        ];
        assert_eq!(ports(&after(&changes)), (vec![3, 5], vec![1, 2, 4]));

        changes.push(replace([1, 4]));
        assert_eq!(ports(&after(&changes)), (vec![1, 4], vec![2, 3, 5]));
    }

    #[test]
    fn full_list_refuses_another_server() {
        let mut pool = after(&[PoolChange::Replace {
            servers: list((1..).take(MAX_LISTED_SERVERS)),
            configured: BTreeSet::new(),
        }]);
        let full = pool.clone();

        let add = PoolChange::Add(server(0), ENTRY);
        assert_eq!(pool.apply(&add, 2), Err(PoolFull));
        assert_eq!(pool, full);
    }
}
