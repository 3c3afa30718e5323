//! Limits the connections of an HTTP server, and chooses the ones to evict.
//!
//! A connection is *idle* until its request is complete. Idle connections and requests have
//! separate [`Limits`], so neither kind can displace the other. Within each kind, the client with
//! the most connections loses its oldest one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet, yield_now};
use tokio::time::{Instant, timeout_at};

/// Clients with up to this many connections rank equally. A flood from many addresses would
/// otherwise evict a client as soon as it has two connections.
const FAIR_CONNECTIONS: usize = 8;
/// The limits are enforced whenever the table has grown by one part in this many. The cost per
/// connection thus does not depend on the size of the table.
const GROWTH_DIVISOR: usize = 32;

/// Bounds on the connections of a server. They do not apply to an exempt connection.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// The most connections without a complete request. A further one causes an eviction at once.
    pub(super) idle_connections: usize,
    /// The most connections that have sent a complete request.
    pub(super) requests: usize,
    /// A connection with a complete request is not evicted before this age. New connections wait in
    /// the kernel's backlog meanwhile.
    pub(super) evict_request_after: Duration,
    /// If set, a connection serves one request and is closed after this time at the latest.
    pub(super) single_request_timeout: Option<Duration>,
}

/// The owner of a connection, as far as the kernel identifies it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ClientId {
    /// A user ID, on a Unix socket.
    User(u32),
    Host(IpAddr),
    Unknown,
}

/// The state that a connection shares with its slot.
#[derive(Clone, Default)]
pub(super) struct Usage {
    /// Carries no values, and only counts its receivers. Each one exempts the connection.
    pub(super) exemptions: watch::Sender<()>,
    has_request: Arc<AtomicBool>,
}

impl Usage {
    /// Records that the connection has sent a complete request.
    pub(super) fn record_request(&self) {
        self.has_request.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_exempt(&self) -> bool {
        !self.exemptions.is_closed()
    }
}

/// The server's record of a connection.
struct Slot {
    client: ClientId,
    accepted: Instant,
    task: AbortHandle,
    usage: Usage,
}

/// The connections of a server, with their tasks.
pub(super) struct SlotTable {
    limits: Limits,
    tasks: JoinSet<()>,
    oldest_first: Vec<Slot>,
    /// The number of connections that were added since the limits were last enforced.
    added: usize,
}

impl SlotTable {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            tasks: JoinSet::new(),
            oldest_first: Vec::new(),
            added: 0,
        }
    }

    /// Runs the `task` of a new connection, and returns once there is room for another connection.
    pub(super) async fn insert(
        &mut self,
        client: ClientId,
        usage: Usage,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.oldest_first.push(Slot {
            client,
            accepted: Instant::now(),
            task: self.tasks.spawn(task),
            usage,
        });
        self.added += 1;

        // Let the task read a request that has already arrived, so that it does not count as idle.
        yield_now().await;

        if self.added > self.oldest_first.len() / GROWTH_DIVISOR {
            self.added = 0;
            while let Some(deadline) = self.evict_excess() {
                timeout_at(deadline, self.tasks.join_next()).await.ok();
            }
        }
    }

    /// Lets the tasks run to their end. Dropping the table would abort them.
    pub(super) fn detach(mut self) {
        self.tasks.detach_all();
    }

    /// Evicts the connections that exceed the limits. If a request is too young for that, returns
    /// the time at which it is old enough.
    fn evict_excess(&mut self) -> Option<Instant> {
        while self.tasks.try_join_next().is_some() {}
        self.oldest_first.retain(|slot| !slot.task.is_finished());

        let (requests, idle): (Vec<&Slot>, Vec<&Slot>) = self
            .oldest_first
            .iter()
            .filter(|slot| !slot.usage.is_exempt())
            .partition(|slot| slot.usage.has_request.load(Ordering::Relaxed));

        for slot in select_excess(idle, self.limits.idle_connections, |slot| slot.client) {
            slot.task.abort();
        }

        for slot in select_excess(requests, self.limits.requests, |slot| slot.client) {
            let deadline = slot.accepted + self.limits.evict_request_after;
            if Instant::now() < deadline {
                return Some(deadline);
            }
            slot.task.abort();
        }

        None
    }
}

/// Returns the connections to evict so that `limit` remain. Each is the oldest of the client that
/// then has the most connections.
fn select_excess<T>(oldest_first: Vec<T>, limit: usize, client: impl Fn(&T) -> ClientId) -> Vec<T> {
    let excess = oldest_first.len().saturating_sub(limit);
    if excess == 0 {
        return Vec::new();
    }

    // The rank of a connection is its position among those of its client, from the newest.
    let mut counts = BTreeMap::<ClientId, usize>::new();
    let mut ranked = Vec::new();
    for connection in oldest_first.into_iter().rev() {
        let count = counts.entry(client(&connection)).or_default();
        *count += 1;
        ranked.push((FAIR_CONNECTIONS.max(*count), connection));
    }

    // The sort is stable, so the oldest of equal ranks comes first.
    ranked.reverse();
    ranked.sort_by_key(|(rank, _)| Reverse(*rank));
    ranked
        .into_iter()
        .take(excess)
        .map(|(_, connection)| connection)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the positions of the evicted connections, which belong to `users`.
    fn evicted(users: &[u32], limit: usize) -> Vec<usize> {
        let positions: Vec<usize> = (0..users.len()).collect();
        select_excess(positions, limit, |&position| {
            ClientId::User(users[position])
        })
    }

    #[test]
    fn flood_of_one_client_evicts_no_other_client() {
        let mut users = vec![0, 0];
        users.extend([1000; 64]);

        assert!(evicted(&users, 66).is_empty());
        assert_eq!(evicted(&users, 63), [2, 3, 4]);
    }

    #[test]
    fn flood_of_many_clients_evicts_the_oldest_connections() {
        let mut users: Vec<u32> = (1000..1064).collect();
        users.extend([0, 0]);

        assert_eq!(evicted(&users, 64), [0, 1]);
    }
}
