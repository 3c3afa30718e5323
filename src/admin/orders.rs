//! What people order of a running cluster, at whichever of its nodes: `POST /v1/orders`.
//!
//! The order is an entry of the replicated log, so it holds whoever leads, and the answer comes when it is carried out.

use super::PATIENCE;
use crate::model::ipvs::MAX_WEIGHT;
use crate::node::Core;
use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use hamesh_raft::command::{Command, GroupName, NodeId, Outcome, RealServerOverride};
use hamesh_raft::{RaftStatus, ClusterView};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long it may take until it is carried out: a leader hands leadership over every five seconds at most, and the only vote with it.
const CARRIED_OUT: Duration = Duration::from_secs(8);

/// An order.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Order {
    /// A VIP group to a node, where it stays until that node loses it.
    Move {
        /// The group.
        vip: GroupName,
        /// The node.
        to: String,
    },
    /// A group that was moved goes by priorities again.
    Unpin {
        /// The group.
        vip: GroupName,
    },
    /// A node out of service: it holds nothing and does not lead.
    Drain {
        /// The node.
        node: String,
    },
    /// A node back into service.
    Undrain {
        /// The node.
        node: String,
    },
    /// A node that does not run any more out of the cluster, for good.
    Remove {
        /// The node.
        node: String,
    },
    /// Something of a server that no file says; nothing takes that back.
    Server {
        /// The service.
        service: String,
        /// Where the server listens.
        server: SocketAddr,
        /// What.
        order: Option<RealServerOverride>,
    },
}

/// That it is carried out.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OrderAnswer {
    /// In words for people.
    pub done: String,
}

type Trouble = (StatusCode, String);

pub(super) async fn order(
    State(core): State<Arc<Core>>,
    Json(order): Json<Order>,
) -> Result<Json<OrderAnswer>, Trouble> {
    tracing::info!(?order, "ordered");
    let done = match order {
        Order::Move { vip, to } => move_to(&core, vip, &to).await?,
        Order::Unpin { vip } => {
            propose(&core, Command::Pin { group: known_lease(&core, &vip)?, node: None }).await?;
            format!("{vip} goes by priorities again")
        }
        Order::Drain { node } => drain(&core, &node).await?,
        Order::Undrain { node } => {
            propose(&core, Command::Drain { node: known_node(&core, &node)?, drained: false }).await?;
            format!("{node} is in service again")
        }
        Order::Remove { node } => remove(&core, &node).await?,
        Order::Server { service, server, order } => serve(&core, service, server, order).await?,
    };
    Ok(Json(OrderAnswer { done }))
}

async fn move_to(core: &Core, vip: GroupName, to: &str) -> Result<String, Trouble> {
    let (node, lease) = (known_node(core, to)?, known_lease(core, &vip)?);
    propose(core, Command::Pin { group: lease.clone(), node: Some(node) }).await?;
    let there = |view: &ClusterView, _: &RaftStatus| view.state.holder_node(&lease) == Some(node);
    let along = if lease == vip { String::new() } else { format!(", with all of {lease}") };
    let limit = order_timeout(core);
    if comes_to(core, there).await {
        return Ok(format!("{vip} is on {to}{along}"));
    }
    let state = core.state();
    let sid = state.candidate_on(&lease, node);
    let why = match sid.map(|sid| state.ineligible_reason(&lease, sid).map(|error| error.to_string())) {
        Some(Some(why)) => why,
        Some(None) => format!("{to} did not take it"),
        None => format!("{to} is no candidate any more"),
    };
    Err((StatusCode::GATEWAY_TIMEOUT, format!("{vip} was not moved within {limit:?}: {why}. See hamesh status")))
}

async fn drain(core: &Core, name: &str) -> Result<String, Trouble> {
    let node = known_node(core, name)?;
    propose(core, Command::Drain { node, drained: true }).await?;
    let idle = |view: &ClusterView, standing: &RaftStatus| {
        let voters = view.effective.voters();
        holds(view, node).is_empty() && standing.leader != Some(node) && (voters.len() > 2 || !voters.contains(&node))
    };
    if comes_to(core, idle).await {
        return Ok(format!("{name} is drained: it holds nothing and does not lead"));
    }
    let view = core.raft.view().borrow().clone();
    let held: Vec<GroupName> = holds(&view, node).into_iter().collect();
    let why = match held.as_slice() {
        [] => "it still leads, or has the only vote: no other node is ready".to_owned(),
        held if core.config().node.guard => {
            format!("it still holds {}: no other keepalived is MASTER. Stop the one on {name}", held.join(", "))
        }
        held => format!("it still holds {}: nobody else can take it", held.join(", ")),
    };
    Err((StatusCode::GATEWAY_TIMEOUT, format!("{name} is drained from now on, but {why}. See hamesh status")))
}

/// Of a node that has stopped a moment ago the session is waited for: voters keep their promises to it until they run out.
async fn remove(core: &Core, name: &str) -> Result<String, Trouble> {
    let node = known_node(core, name)?;
    if core.lives(node).is_none() {
        comes_to(core, |view, _| view.state.sessions.values().all(|session| session.node != node)).await;
    }
    let removed = propose(core, Command::Remove { node }).await;
    // It is no member any more where the first answer was lost, and the order was given again.
    if core.state().members.contains_key(&node) {
        removed?;
    }
    if comes_to(core, |view, _| !view.effective.members().contains(&node)).await {
        return Ok(format!("{name} is no member any more; its name and address are free"));
    }
    let why = format!("{name} is no member any more, but the voters have not changed within {:?}", order_timeout(core));
    Err((StatusCode::GATEWAY_TIMEOUT, format!("{why}. They will as soon as the leader can: see hamesh status")))
}

async fn serve(
    core: &Core,
    service: String,
    server: SocketAddr,
    order: Option<RealServerOverride>,
) -> Result<String, Trouble> {
    if let Some(RealServerOverride::Weight(weight)) = order
        && weight > MAX_WEIGHT
    {
        let reason = format!("cannot set the weight of {server}: {weight} is out of range. Use 0 to {MAX_WEIGHT}");
        return Err((StatusCode::UNPROCESSABLE_ENTITY, reason));
    }
    let config = core.config();
    let names = config.services.keys().map(String::as_str);
    let known = config.services.get(&service).ok_or_else(|| unknown("service", &service, names))?;
    let addresses: Vec<String> = known.servers.iter().map(|server| server.address.to_string()).collect();
    if !known.servers.iter().any(|known| known.address == server) {
        return Err(unknown("server", &server.to_string(), addresses.iter().map(String::as_str)));
    }
    let done = match order {
        None => format!("{server} of {service} is served as configured"),
        Some(RealServerOverride::Weight(weight)) => format!("{server} of {service} has weight {weight}"),
        Some(RealServerOverride::Drain) => format!("{server} of {service} gets no new connections"),
        Some(RealServerOverride::Disable) => format!("{server} of {service} is out"),
    };
    propose(core, Command::OverrideRealServer { service, server, setting: order }).await?;
    Ok(done)
}

/// Replacing a holder that cannot follow the log takes up to two lease durations.
fn order_timeout(core: &Core) -> Duration {
    CARRIED_OUT + core.state().sessions.values().map(|session| session.ttl).max().unwrap_or_default() * 2
}

/// Waits until this node sees it.
async fn comes_to(core: &Core, seen: impl Fn(&ClusterView, &RaftStatus) -> bool) -> bool {
    let (mut view, mut standing) = (core.raft.view(), core.raft.status());
    let waits = async {
        loop {
            // A borrow blocks Raft, so the condition is evaluated on copies.
            let current_view = view.borrow_and_update().clone();
            let current_standing = standing.borrow_and_update().clone();
            if seen(&current_view, &current_standing) {
                return true;
            }
            let changed = tokio::select! {
                changed = view.changed() => changed,
                changed = standing.changed() => changed,
            };
            if changed.is_err() {
                return false;
            }
        }
    };
    timeout(order_timeout(core), waits).await.unwrap_or(false)
}

async fn propose(core: &Core, command: Command) -> Result<(), Trouble> {
    match core.propose(command, PATIENCE).await {
        Ok(Outcome::Done) => Ok(()),
        Ok(Outcome::Refused(why)) => Err((StatusCode::CONFLICT, why)),
        Ok(Outcome::Joined(_) | Outcome::Opened(_)) => {
            Err((StatusCode::INTERNAL_SERVER_ERROR, "the state answered something else".to_owned()))
        }
        Err(why) => Err((StatusCode::SERVICE_UNAVAILABLE, why)),
    }
}

fn holds(view: &ClusterView, node: NodeId) -> BTreeSet<GroupName> {
    view.state.groups.keys().filter(|vip| view.state.holder_node(vip) == Some(node)).cloned().collect()
}

fn known_node(core: &Core, name: &str) -> Result<NodeId, Trouble> {
    let state = core.state();
    let names = state.members.values().map(|member| member.name.as_str());
    state.member_named(name).ok_or_else(|| unknown("node", name, names))
}

/// The lease of a VIP group, or of a sync group.
fn known_lease(core: &Core, name: &str) -> Result<GroupName, Trouble> {
    let (state, config) = (core.state(), core.config());
    let lease = config.group_of(name);
    if state.groups.contains_key(lease) {
        return Ok(lease.to_owned());
    }
    Err(unknown("VIP group", name, state.groups.keys().map(String::as_str)))
}

fn unknown<'a>(what: &str, name: &str, names: impl Iterator<Item = &'a str>) -> Trouble {
    let names: Vec<&str> = names.collect();
    (StatusCode::NOT_FOUND, format!("there is no {what} `{name}`; there are: {}", names.join(", ")))
}
