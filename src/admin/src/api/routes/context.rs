//! The state that the handlers of one listener share.

use crate::api::command_handler::CommandHandler;
use crate::api::error::NotFound;
use crate::api::renderer::Renderer;
use crate::status::collector::StatusCollector;
use hamesh_config::Config;
use hamesh_node::cluster::facts::LINK_STATES;
use hamesh_node::cluster::history::History;
use hamesh_state::command::public_name;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The state that every handler receives. Each of the two listeners has its own instance.
#[derive(Clone)]
pub(in crate::api) struct Api {
    pub collector: Arc<StatusCollector>,
    pub commands: Arc<CommandHandler>,
    /// Renders the full status and the metrics, which list every real server. Shared by listeners.
    pub listings: Renderer,
    /// Renders only `/readyz`, which thus never waits for another page. The listeners share it.
    pub readiness: Renderer,
    /// Renders the survey and the revisions, which can wait for unresponsive peers. The listeners
    /// share it.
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

    /// Returns the name of the service that a segment of a path refers to.
    ///
    /// A `~` can stand for the `/` in a name such as `10.0.0.1:80/tcp`, because reverse proxies
    /// decode or reject `%2F`.
    pub(super) fn resolve_service_name(&self, segment: String) -> String {
        let config = self.config();
        if config.services.contains_key(&segment) {
            return segment;
        }

        let mut names = config.services.keys();
        let found = names.find(|name| name.replace('/', "~") == segment);
        found.cloned().unwrap_or(segment)
    }

    /// Checks that this node or another has a VIP called `name`, without building a whole status.
    pub(super) fn ensure_vip_exists(&self, name: &str) -> Result<(), NotFound> {
        let config = self.config();
        let state = self.collector.cluster.state();

        // The lease of a sync group is not a VIP.
        let leased = state
            .groups
            .keys()
            .map(|group| public_name(group))
            .filter(|name| !config.sync_groups.contains_key(*name));
        if config.instances.contains_key(name)
            || leased.clone().any(|vip| vip == name)
            || self.is_gossiped(name)
        {
            return Ok(());
        }

        let configured = config.instances.keys().map(String::as_str);
        let names: BTreeSet<_> = configured.chain(leased).collect();
        Err(NotFound::new("VIP", name, names.into_iter()))
    }

    /// Whether any node has published a link state for `vip`.
    fn is_gossiped(&self, vip: &str) -> bool {
        let nodes = self.collector.cluster.gossip.facts();
        nodes
            .borrow()
            .values()
            .any(|facts| LINK_STATES.read(&facts.values, vip).is_some())
    }
}

/// The query of a handler that takes no parameters. Extracting it rejects any that are given.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NoParameters {}
