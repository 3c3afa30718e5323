//! Keeps a command from taking the last usable server of a service.
//!
//! Health is not in the log, so the state machine cannot refuse such a change. A command therefore
//! checks before its proposal. It checks again after the commit, when the state also has every
//! racing change that precedes it. The later of two commands thus always sees both.

use super::{AdminError, CommandHandler};
use crate::assessment::last_server::Alternatives;
use crate::status::forwarders;
use hamesh_balancer::pools::preview_pools;
use hamesh_config::{Config, ServiceConfig};
use hamesh_node::cluster::rpc::GetServer;
use hamesh_state::pool::PoolChange;
use hamesh_state::state::State;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

impl CommandHandler {
    /// Fails if `server` is the last usable one of the service `name`. Returns `None` if the service
    /// loses nothing with it.
    pub(super) async fn require_alternatives(
        &self,
        name: &str,
        server: SocketAddr,
    ) -> Result<Option<Alternatives>, AdminError> {
        let Some(alternatives) = self.find_alternatives(name, server).await else {
            return Ok(None);
        };

        if !self.can_serve(&alternatives) {
            let service = name.to_owned();
            return Err(AdminError::LastServer { service, server });
        }
        Ok(Some(alternatives))
    }

    /// Fails if the state has lost all `alternatives`. The caller must then undo its change.
    pub(super) fn confirm_alternatives(
        &self,
        alternatives: &Alternatives,
    ) -> Result<(), AdminError> {
        match alternatives.leaving {
            Some(server) if !self.can_serve(alternatives) => Err(AdminError::LastServerRestored {
                service: alternatives.service.clone(),
                server,
            }),
            Some(_) | None => Ok(()),
        }
    }

    /// Fails if `change` would leave the service `name` without a usable server.
    pub(super) fn require_usable_pool(
        &self,
        name: &str,
        change: &PoolChange,
    ) -> Result<(), AdminError> {
        let state = self.cluster.state();
        let mut changed = State::clone(&state);
        let pool = changed.pools.entry(name.to_owned()).or_default();
        // The proposal reports a pool that is full.
        if Arc::make_mut(pool).apply(change, 0).is_err() {
            return Ok(());
        }

        let config = self.config.borrow().clone();
        let [old, new] = [&*state, &changed].map(|it| preview_pools(&config, &it.pools));
        if starts_drain(name, &old, &new) {
            self.require_fallback(name)?;
        }

        let health = self.collector.health.as_ref();
        let down = health.map(|it| it.down_servers(name)).unwrap_or_default();

        if Alternatives::are_lost(name, name, down, (&old, &state), (&new, &changed)) {
            return Err(AdminError::NoUsableServer(name.to_owned()));
        }
        Ok(())
    }

    /// Fails if the scheduler of the service `name` refuses the clients of a server with weight 0.
    pub(super) fn require_fallback(&self, name: &str) -> Result<(), AdminError> {
        let config = self.config.borrow().clone();
        if config
            .services
            .get(name)
            .is_some_and(ServiceConfig::lacks_fallback)
        {
            return Err(AdminError::NoFallback(name.to_owned()));
        }
        Ok(())
    }

    /// Queries the directors that forward the service, because a standby may not reach its servers.
    async fn find_alternatives(&self, name: &str, server: SocketAddr) -> Option<Alternatives> {
        let config = self.config.borrow().clone();
        let nodes = forwarders::find(&config, &self.cluster.state(), config.services.get(name)?);
        let request = GetServer {
            service: name.to_owned(),
            server,
        };
        let reports = forwarders::read_server(&self.collector, &nodes, &request).await;

        let mut decisions: Vec<_> = reports
            .into_iter()
            .flatten()
            .map(|it| it.decision)
            .collect();
        if decisions.is_empty() {
            decisions.extend(self.collector.health.as_ref()?.server_use(name, server));
        }
        if !decisions.iter().any(|decision| decision.is_usable) {
            return None;
        }

        let usable: BTreeSet<_> = decisions
            .into_iter()
            .flat_map(|it| it.alternatives)
            .collect();
        let effective = self.collector.effective_config(&self.cluster.state());
        let servers = effective
            .services
            .get(name)?
            .servers
            .iter()
            .map(|it| it.address);
        Some(Alternatives {
            service: request.service,
            leaving: Some(server),
            unusable: servers.filter(|it| !usable.contains(it)).collect(),
        })
    }

    fn can_serve(&self, alternatives: &Alternatives) -> bool {
        let state = self.cluster.state();
        alternatives.can_serve((&self.collector.effective_config(&state), &state))
    }
}

/// Whether `new` removes a server that the service `name` uses in `old`.
fn starts_drain(name: &str, old: &Config, new: &Config) -> bool {
    let list_removed = |config: &Config| -> BTreeSet<_> {
        let servers = config
            .services
            .get(name)
            .into_iter()
            .flat_map(|it| &it.servers);
        servers
            .filter(|it| it.is_removed())
            .map(|it| it.address)
            .collect()
    };
    !list_removed(new).is_subset(&list_removed(old))
}
