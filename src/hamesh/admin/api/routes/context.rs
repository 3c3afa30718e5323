//! The state that the handlers of one listener share.

use crate::admin::api::command_handler::CommandHandler;
use crate::admin::api::error::NotFound;
use crate::admin::api::renderer::Renderer;
use crate::admin::status::collector::StatusCollector;
use crate::cluster::facts::LINK_STATES;
use crate::cluster::history::History;
use crate::cluster::leases::public_name;
use hamesh_config::Config;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Semaphore;

#[derive(Clone)]
pub(in crate::admin::api) struct Api {
    pub collector: Arc<StatusCollector>,
    pub commands: Arc<CommandHandler>,
    /// Renders the two pages that list every real server. The listeners share it.
    pub listings: Renderer,
    /// Renders only `/readyz`, which thus never waits for another page. The listeners share it.
    pub readiness: Renderer,
    /// Renders only the survey, which can wait for unresponsive peers. The listeners share it.
    pub surveys: Renderer,
    /// Renders all other pages. Each listener has its own, so that TCP clients cannot delay the
    /// command line.
    pub summaries: Renderer,
    /// Has a permit for each event stream that can still be opened.
    pub streams: Arc<Semaphore>,
}

impl Api {
    pub(super) fn config(&self) -> Arc<Config> {
        self.collector.config.borrow().clone()
    }

    pub(super) fn history(&self) -> &History {
        &self.collector.history
    }

    /// Succeeds if this node or another one has a VIP of this name. This is much cheaper than a
    /// status.
    pub(super) fn find_vip(&self, name: &str) -> Result<(), NotFound> {
        let config = self.config();
        let state = self.collector.cluster.state();

        let leased = state.groups.keys().map(|group| public_name(group));
        let remote = leased.filter(|name| !config.sync_groups.contains_key(*name));
        let is_gossiped = || {
            self.collector
                .cluster
                .gossip
                .facts()
                .borrow()
                .values()
                .any(|facts| LINK_STATES.read(&facts.values, name).is_some())
        };

        if config.instances.contains_key(name)
            || remote.clone().any(|vip| vip == name)
            || is_gossiped()
        {
            return Ok(());
        }

        let names: BTreeSet<_> = config
            .instances
            .keys()
            .map(String::as_str)
            .chain(remote)
            .collect();
        Err(NotFound::new("VIP", name, names.into_iter()))
    }
}

/// As the query of a handler, this rejects all parameters.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NoParameters {}
