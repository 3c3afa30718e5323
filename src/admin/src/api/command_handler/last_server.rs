//! Keeps a command from taking the last usable server of a service.
//!
//! Health is not in the log, so the state machine cannot refuse such a change. A command therefore
//! checks before its proposal. It checks again after the commit, when the state also has every
//! racing change that precedes it. The later of two commands thus always sees both.

use super::{AdminError, CommandHandler};
use crate::status::forwarders;
use hamesh_balancer::health::stops_connections;
use hamesh_config::{Config, ServiceConfig, TrackTarget};
use hamesh_node::cluster::rpc::GetServer;
use hamesh_state::state::State;
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// The servers that can take the clients of a usable server.
pub(super) struct Alternatives {
    service: String,
    server: SocketAddr,
    others: BTreeSet<SocketAddr>,
}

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
        if self.can_serve(alternatives) {
            return Ok(());
        }

        Err(AdminError::LastServerRestored {
            service: alternatives.service.clone(),
            server: alternatives.server,
        })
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

        let others = decisions.into_iter().flat_map(|it| it.alternatives);
        Some(Alternatives {
            service: request.service,
            server,
            others: others.collect(),
        })
    }

    fn can_serve(&self, alternatives: &Alternatives) -> bool {
        let state = self.cluster.state();
        alternatives.can_serve(&self.collector.effective_config(&state), &state)
    }
}

impl Alternatives {
    /// Whether the service works without the server. `config` must have the pools of `state`.
    fn can_serve(&self, config: &Config, state: &State) -> bool {
        let Some(service) = config.services.get(&self.service) else {
            return true;
        };

        let enabled = self.list_other_enabled_servers(service, state);
        // `min_up` prefers failed servers to the sorry server.
        let uses_sorry_server =
            service.sorry_server.is_some() && (service.min_up == 0 || enabled.is_empty());

        !enabled.is_disjoint(&self.others) || uses_sorry_server || self.is_tracked(config)
    }

    fn list_other_enabled_servers(
        &self,
        service: &ServiceConfig,
        state: &State,
    ) -> BTreeSet<SocketAddr> {
        let mut enabled = BTreeSet::new();
        for server in &service.servers {
            let key = (self.service.clone(), server.address);
            let setting = state.server_overrides.get(&key).copied();
            if !server.is_removed() && !setting.is_some_and(stops_connections) {
                enabled.insert(server.address);
            }
        }

        enabled.remove(&self.server);
        enabled
    }

    /// Whether a group withdraws its route when the service fails, so that another site takes over.
    fn is_tracked(&self, config: &Config) -> bool {
        let target = TrackTarget::Service(self.service.clone());
        let mut tracks = config
            .instances
            .values()
            .flat_map(|instance| &instance.track);
        tracks.any(|track| track.target == target)
    }
}
