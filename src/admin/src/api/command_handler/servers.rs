//! Adds, removes and overrides the real servers of a service.

use super::{AdminError, CommandHandler};
use crate::api::command::PoolServer;
use crate::api::error::{NotFound, find_service};
use hamesh_balancer::health::stops_connections;
use hamesh_balancer::pools::ApprovalKey;
use hamesh_config::{RealServerConfig, ServiceConfig};
use hamesh_model::ipvs::MAX_WEIGHT;
use hamesh_model::text::quote_operand;
use hamesh_node::cluster::proposer::ProposalError;
use hamesh_node::problem::ProblemCode;
use hamesh_raft::RaftStatus;
use hamesh_state::ClusterView;
use hamesh_state::codec::SEVERAL_OVERRIDES_LEVEL;
use hamesh_state::command::{Command, RealServerOverride, ServerOverrides};
use hamesh_state::pool::{
    ListedServer, MAX_LISTED_SERVERS, Pool, PoolChange, PoolFull, ServerList,
};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::timeout;

/// How long a committed change of a server may take to reach this node.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Overrides.
impl CommandHandler {
    /// Overrides the weight or state of a real server. A `setting` of `None` is `enable`.
    pub(super) async fn override_server(
        &self,
        service: &str,
        server: SocketAddr,
        setting: Option<RealServerOverride>,
        force: bool,
    ) -> Result<String, AdminError> {
        if let Some(RealServerOverride::Weight(weight)) = setting
            && weight > MAX_WEIGHT
        {
            return Err(AdminError::WeightOutOfRange(weight));
        }
        let configured = self.find_server(service, server)?;
        if configured.is_removed() && setting.is_none() {
            return Err(AdminError::ServerRemoved(server));
        }

        let state = self.cluster.state();
        let previous = state.overrides_of(service, server);
        let mut next = if state.format_level() >= SEVERAL_OVERRIDES_LEVEL || setting.is_none() {
            previous.after(setting)
        } else {
            ServerOverrides::default().after(setting)
        };
        if setting == Some(RealServerOverride::Weight(configured.weight)) {
            next.weight = None;
        }

        let alternatives = if setting.is_some_and(stops_connections) && !force {
            if !next.is_disabled {
                self.require_fallback(service)?;
            }
            self.require_alternatives(service, server).await?
        } else {
            None
        };

        self.set_override(service, server, next).await?;

        if let Some(alternatives) = alternatives
            && let Err(error) = self.confirm_alternatives(&alternatives)
        {
            self.set_override(service, server, previous).await?;
            return Err(error);
        }

        let effect = describe_effect(setting, previous, next);
        let mut output = format!("server {server} of {service} {effect}");
        if let (None, Some(weight)) = (setting, next.weight) {
            output += &format!(
                ". It keeps weight {weight} until `hamesh service weight {} {} {}`",
                quote_operand(service),
                quote_operand(&server.to_string()),
                configured.weight
            );
        }
        Ok(self.qualify(service, output).await)
    }

    /// Commits the `overrides` of a server, and waits until this node has applied them.
    async fn set_override(
        &self,
        service: &str,
        server: SocketAddr,
        overrides: ServerOverrides,
    ) -> Result<(), ProposalError> {
        self.propose(Command::OverrideRealServer {
            service: service.to_owned(),
            server,
            setting: overrides.effective().map(|_| overrides),
        })
        .await?;

        // If a later change has already replaced it, the wait ends with the timeout.
        let applied =
            self.wait_until(|view, _| view.state.overrides_of(service, server) == overrides);
        timeout(APPLY_TIMEOUT, applied).await.ok();
        Ok(())
    }

    /// Adds a warning to `output` if a router outside the cluster serves the service `name`.
    async fn qualify(&self, name: &str, output: String) -> String {
        let config = self.config.borrow().clone();
        match config.services.get(name) {
            Some(service) if self.has_external_master(service).await => format!(
                "{output}\nWarning: only hamesh's directors have this change. keepalived or another \
                 router outside the cluster serves the VIP now. Make the change there too; \
                 `hamesh status` names it"
            ),
            Some(_) | None => output,
        }
    }

    /// Whether a router outside the cluster is MASTER for the VIP of `service`.
    pub(in crate::api) async fn has_external_master(&self, service: &ServiceConfig) -> bool {
        let Some(vip) = &service.vip else {
            return false;
        };

        let status = self.collector.collect().await;
        let is_held = status
            .vips
            .iter()
            .any(|it| it.name == *vip && it.holder.is_some());
        let code = if is_held {
            ProblemCode::ForeignMaster
        } else {
            ProblemCode::ExternalMaster
        };

        let mut problems = status.problems.iter();
        problems.any(|problem| problem.code == code && problem.concerns(vip))
    }

    /// Finds a `server` that the configuration or the pool gives the service `name`.
    fn find_server(&self, name: &str, server: SocketAddr) -> Result<RealServerConfig, NotFound> {
        let config = self.collector.effective_config(&self.cluster.state());
        let service = find_service(&config, name)?;
        if let Some(found) = service.servers.iter().find(|it| it.address == server) {
            return Ok(found.clone());
        }

        let addresses = service.servers.iter().map(|known| known.address);
        Err(NotFound::new("server", server, addresses))
    }
}

/// Server pools.
impl CommandHandler {
    pub(super) async fn add_server(
        &self,
        name: &str,
        server: PoolServer,
    ) -> Result<String, AdminError> {
        let config = self.config.borrow().clone();
        let service = find_service(&config, name)?;
        let entry = approve_server(&self.approval_key()?, name, service, server)?;

        let address = server.address;
        if server.weight == Some(0) && self.require_alternatives(name, address).await.is_err() {
            return Err(AdminError::LastServerAdded {
                service: name.to_owned(),
                server: address,
            });
        }

        // A removed server that returns keeps following the configuration or DNS.
        let is_restored = server.weight.is_none()
            && self.cluster.state().pools.get(name).is_some_and(|pool| {
                pool.excluded.contains(&address)
                    && (service.has_server(address) || pool.is_listed(address))
            });
        let change = if is_restored {
            PoolChange::Restore(address)
        } else {
            PoolChange::Add(address, entry)
        };

        self.forget_former_overrides(name, &[address]).await?;
        self.change_pool(name, change).await?;

        // The command also ends the drain of a server that has not been removed.
        let overrides = self.cluster.state().overrides_of(name, address);
        let kept = ServerOverrides {
            weight: overrides.weight.filter(|_| server.weight.is_none()),
            is_drained: false,
            ..overrides
        };
        if kept != overrides {
            self.set_override(name, address, kept).await?;
        }

        let note = if kept.is_disabled {
            ", but stays disabled"
        } else {
            ""
        };
        let output = format!("server {address} was added to {name}{note}");
        Ok(self.qualify(name, output).await)
    }

    pub(super) async fn remove_server(
        &self,
        name: &str,
        server: SocketAddr,
        force: bool,
    ) -> Result<String, AdminError> {
        let config = self.config.borrow().clone();
        let service = find_service(&config, name)?;
        if service.is_from_keepalived {
            return Err(AdminError::FixedPool);
        }

        // `find_server` would miss a server that is excluded already, or that the directors ignore.
        let state = self.cluster.state();
        let pool = state.pools.get(name);
        let is_configured = service.has_server(server);
        let is_listed = pool.is_some_and(|pool| pool.is_listed(server));
        if !is_configured && !is_listed {
            self.find_server(name, server)?;
        }

        let alternatives = if force {
            None
        } else {
            // A disabled server is not in the table.
            if !state.overrides_of(name, server).is_disabled {
                self.require_fallback(name)?;
            }
            self.require_alternatives(name, server).await?
        };

        let change = PoolChange::Remove {
            server,
            is_configured,
        };
        self.change_pool(name, change).await?;

        if let Some(alternatives) = alternatives
            && let Err(error) = self.confirm_alternatives(&alternatives)
        {
            let undo = match pool.and_then(|pool| pool.operator_list().remove(&server)) {
                Some(entry) => PoolChange::Add(server, entry),
                None => PoolChange::Restore(server),
            };
            self.change_pool(name, undo).await?;
            return Err(error);
        }

        let output = format!("server {server} was removed from {name}; its connections may finish");
        Ok(self.qualify(name, output).await)
    }

    pub(super) async fn replace_servers(
        &self,
        name: &str,
        servers: &[PoolServer],
        force: bool,
    ) -> Result<String, AdminError> {
        let config = self.config.borrow().clone();
        let service = find_service(&config, name)?;
        let key = self.approval_key()?;
        if service.is_from_keepalived {
            return Err(AdminError::FixedPool);
        }
        if let Some(named) = service.named_servers.first() {
            return Err(AdminError::PoolFollowsDns(named.name.to_string()));
        }
        if servers.len() > MAX_LISTED_SERVERS {
            return Err(PoolFull.into());
        }

        let mut list = ServerList::new();
        for &server in servers {
            let entry = approve_server(&key, name, service, server)?;
            let previous = list.insert(server.address, entry);
            if previous.is_some() {
                return Err(AdminError::RepeatedServer(server.address));
            }
        }

        let configured = service.servers.iter().map(|server| server.address);
        let change = PoolChange::Replace {
            servers: list,
            configured: configured.collect(),
        };
        if !force {
            self.require_usable_pool(name, &change)?;
        }

        let addresses: Vec<_> = servers.iter().map(|server| server.address).collect();
        self.forget_former_overrides(name, &addresses).await?;
        self.change_pool(name, change).await?;
        Ok(format!("servers of {name}: {}", servers.len()))
    }

    pub(super) async fn reset_servers(
        &self,
        name: &str,
        force: bool,
    ) -> Result<String, AdminError> {
        // The pool of a service outlasts its removal from the configuration.
        if !self.cluster.state().pools.contains_key(name) {
            find_service(&self.config.borrow(), name)?;
        }

        if !force {
            self.require_usable_pool(name, &PoolChange::Reset)?;
        }
        self.change_pool(name, PoolChange::Reset).await?;

        let output = format!("{name} has its configured servers again");
        let state = self.cluster.state();
        let mut overridden = state.server_overrides.keys();
        if !overridden.any(|(service, _)| service == name) {
            return Ok(output);
        }
        Ok(format!(
            "{output}\nWarning: its drains and weights stay in effect. `hamesh service enable` ends a \
             drain, and `hamesh service weight` with the configured weight ends that override"
        ))
    }

    /// Clears the overrides that the `added` servers have from an earlier time in the service `name`.
    async fn forget_former_overrides(
        &self,
        name: &str,
        added: &[SocketAddr],
    ) -> Result<(), ProposalError> {
        let state = self.cluster.state();
        for &server in added {
            if state.overrides_of(name, server).effective().is_none() {
                continue;
            }

            let current = self.find_server(name, server);
            if !current.is_ok_and(|it| it.departure.is_none()) {
                self.set_override(name, server, ServerOverrides::default())
                    .await?;
            }
        }
        Ok(())
    }

    fn approval_key(&self) -> Result<ApprovalKey, AdminError> {
        let key = ApprovalKey::of(&self.admission.identity, &self.cluster.state());
        key.ok_or(AdminError::NoCaKey)
    }

    /// Commits `change`, and waits until this node has applied it.
    async fn change_pool(&self, service: &str, change: PoolChange) -> Result<(), AdminError> {
        let command = Command::ChangePool {
            service: service.to_owned(),
            change: change.clone(),
        };
        match self.propose(command).await {
            Ok(()) => {}
            Err(refusal @ ProposalError::Refused(_)) => return Err(refusal.into()),
            Err(error) => return Err(AdminError::PoolChangeUnconfirmed(error)),
        }

        // The change has been applied once repeating it has no effect. If a later change has
        // already undone it, the wait ends with the timeout.
        let is_applied = |view: &ClusterView, _: &RaftStatus| {
            let pool = view.state.pools.get(service).cloned().unwrap_or_default();
            let mut changed = Pool::clone(&pool);
            changed.apply(&change, view.applied).is_ok() && changed == *pool
        };
        timeout(APPLY_TIMEOUT, self.wait_until(is_applied))
            .await
            .ok();
        Ok(())
    }
}

/// Describes a server after `request`, which has changed its `previous` overrides to `next`.
fn describe_effect(
    request: Option<RealServerOverride>,
    previous: ServerOverrides,
    next: ServerOverrides,
) -> String {
    use RealServerOverride::{Disable, Drain, Weight};

    match (request, next.effective()) {
        (Some(Weight(weight)), Some(Drain | Disable)) => {
            format!("gets weight {weight} when it is enabled")
        }
        (Some(_), Some(Weight(weight))) => format!("has weight {weight}"),
        (Some(Weight(weight)), None) => format!("has its configured weight {weight}"),
        (Some(Disable), _) => "is disabled".to_owned(),
        (Some(Drain), Some(Disable)) => "is disabled already".to_owned(),
        (None, Some(Disable)) => {
            "stays disabled, as before its drain. A second `enable` returns it".to_owned()
        }
        (_, Some(Drain)) if previous.is_drained => {
            "is drained already. One `enable` ends both drains".to_owned()
        }
        (_, Some(Drain)) => "receives no new connections".to_owned(),
        (_, _) => "is enabled".to_owned(),
    }
}

/// Checks that the `service` called `name` can use `server`, and returns its entry for the pool.
fn approve_server(
    key: &ApprovalKey,
    name: &str,
    service: &ServiceConfig,
    PoolServer { address, weight }: PoolServer,
) -> Result<ListedServer, AdminError> {
    let defaults = service.server_defaults.as_ref();
    let forwarding = defaults.ok_or(AdminError::FixedPool)?.forwarding;

    // A configured server keeps its own settings.
    if !service.has_server(address)
        && let Err(cause) = service.check_server(address, forwarding)
    {
        return Err(AdminError::UnusableServer(address, cause));
    }
    if let Some(weight) = weight
        && weight > MAX_WEIGHT
    {
        return Err(AdminError::WeightOutOfRange(weight));
    }

    let approval = key.approve(name, address);
    Ok(ListedServer {
        weight,
        priority: 0,
        approval,
    })
}
