//! The BFD thread, which connects the sessions to their sockets and publishes their status.

use super::session_table::{Datagram, SessionStatus, SessionTable, Transmit};
use super::socket::{RxSocket, TxSocket, listen_address};
use futures_util::stream::{FuturesUnordered, StreamExt};
use hamesh_config::BfdConfig;
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::thread;
use nix::net::if_::if_indextoname;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::sleep;

/// The number of datagrams read from one socket before timers and other sockets are handled.
const RECEIVE_BATCH: usize = 64;
/// Holds any control packet, whose `Length` field is one byte.
const RECEIVE_BUFFER_LEN: usize = 256;

/// BFD could not be started or reconfigured.
#[derive(Debug, thiserror::Error)]
pub enum BfdError {
    /// A BFD port is unavailable.
    #[error("cannot listen for BFD on {0}: {1}; check for another BFD daemon on this host")]
    Bind(SocketAddr, io::Error),
    /// The thread or its runtime cannot be created.
    #[error("cannot start the BFD thread: {0}")]
    Start(io::Error),
}

/// The sessions of one configuration, with their receiving ports already bound.
///
/// Dropping it releases the ports that the running sessions do not use.
#[derive(Clone, Debug, Default)]
pub struct BfdSetup {
    sessions: BTreeMap<String, BfdConfig>,
    sockets: BTreeMap<SocketAddr, Arc<RxSocket>>,
}

/// A handle to the BFD thread, which exits when the last handle is dropped.
#[derive(Clone, Debug)]
pub struct Bfd {
    runtime: Handle,
    setup: watch::Sender<BfdSetup>,
    status: watch::Receiver<Vec<SessionStatus>>,
}

impl Bfd {
    /// Starts the thread. Without sessions it holds no port and never wakes up.
    pub fn start(sessions: &BTreeMap<String, BfdConfig>) -> Result<Self, BfdError> {
        let seed = hamesh_kernel::random::bytes().map_err(BfdError::Start)?;

        let (setup, setups) = watch::channel(BfdSetup::default());
        let (publisher, status) = watch::channel(Vec::new());
        let table = SessionTable::new(u64::from_ne_bytes(seed));
        let runtime =
            thread::spawn("bfd", move || run(table, setups, publisher)).map_err(BfdError::Start)?;

        let bfd = Self {
            runtime,
            setup,
            status,
        };
        bfd.apply(bfd.prepare(sessions)?);
        Ok(bfd)
    }

    /// Binds any additional ports that `sessions` need, without affecting the running sessions.
    pub fn prepare(&self, sessions: &BTreeMap<String, BfdConfig>) -> Result<BfdSetup, BfdError> {
        let _runtime = self.runtime.enter();
        let addresses: BTreeSet<_> = sessions.values().map(listen_address).collect();

        let mut sockets = BTreeMap::new();
        for address in addresses {
            let socket = match self.setup.borrow().sockets.get(&address) {
                Some(socket) => socket.clone(),
                None => {
                    let socket =
                        RxSocket::bind(address).map_err(|error| BfdError::Bind(address, error))?;
                    Arc::new(socket)
                }
            };
            sockets.insert(address, socket);
        }

        Ok(BfdSetup {
            sessions: sessions.clone(),
            sockets,
        })
    }

    /// Switches to prepared sessions. A session stays up unless its name or endpoints change.
    pub fn apply(&self, setup: BfdSetup) {
        self.setup.send_replace(setup);
    }

    /// Removes all sessions, and waits until they have sent AdminDown.
    ///
    /// The neighbours then keep their last result, so a node that stops must not call this.
    pub async fn shut_down(&self) {
        self.apply(BfdSetup::default());
        self.status().wait_for(Vec::is_empty).await.ok();
    }

    /// Subscribes to the status of all sessions.
    pub fn status(&self) -> watch::Receiver<Vec<SessionStatus>> {
        self.status.clone()
    }
}

/// The body of the thread. The outer loop applies each new setup, and the inner one runs it.
async fn run(
    mut sessions: SessionTable,
    mut setups: watch::Receiver<BfdSetup>,
    publisher: watch::Sender<Vec<SessionStatus>>,
) {
    let mut senders = BTreeMap::<String, TxSocket>::new();
    loop {
        let setup = setups.borrow_and_update().clone();
        let transmits = sessions.configure(lease_now(), &setup.sessions);
        send_packets(transmits, &mut senders);

        senders.retain(|name, _| setup.sessions.contains_key(name));
        for (name, config) in &setup.sessions {
            senders
                .entry(name.clone())
                .or_insert_with(|| TxSocket::new(config))
                .reconfigure(config);
        }

        loop {
            exchange_packets(&mut sessions, &setup, &mut senders);
            publish(sessions.status(), &publisher);

            let timeout = sessions
                .next_deadline()
                .map(|deadline| lease_now().until(deadline));
            let mut readable: FuturesUnordered<_> = setup
                .sockets
                .values()
                .map(|socket| socket.readable())
                .collect();
            tokio::select! {
                Some(()) = readable.next() => {}
                () = sleep(timeout.unwrap_or_default()), if timeout.is_some() => {}
                changed = setups.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => return,
                },
            }
        }
    }
}

/// Handles received packets and expired timers, and sends the resulting packets.
fn exchange_packets(
    sessions: &mut SessionTable,
    setup: &BfdSetup,
    senders: &mut BTreeMap<String, TxSocket>,
) {
    // Read queued packets first, so that a delay of this thread does not time out a session.
    let mut transmits = Vec::new();
    for socket in setup.sockets.values() {
        receive_batch(socket, sessions, &mut transmits);
    }
    transmits.extend(sessions.tick(lease_now()));

    send_packets(transmits, senders);
}

fn send_packets(transmits: Vec<Transmit>, senders: &mut BTreeMap<String, TxSocket>) {
    for Transmit { session, packet } in transmits {
        if let Some(sender) = senders.get_mut(&session) {
            sender.send(&session, &packet);
        }
    }
}

/// Passes up to [`RECEIVE_BATCH`] datagrams to their sessions, and adds the replies to `transmits`.
fn receive_batch(socket: &RxSocket, sessions: &mut SessionTable, transmits: &mut Vec<Transmit>) {
    let mut buffer = [0; RECEIVE_BUFFER_LEN];
    for _ in 0..RECEIVE_BATCH {
        let info = match socket.try_receive(&mut buffer) {
            Ok(Some(info)) => info,
            Ok(None) => continue,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return,
            Err(error) => {
                tracing::debug!(%error, "cannot receive BFD packet");
                continue;
            }
        };

        let interface = match info.source {
            IpAddr::V6(source) if source.is_unicast_link_local() => {
                if_indextoname(info.interface).ok()
            }
            IpAddr::V4(_) | IpAddr::V6(_) => None,
        };
        let datagram = Datagram {
            multihop: socket.is_multihop(),
            source: info.source,
            interface: interface.as_ref().and_then(|name| name.to_str().ok()),
            destination: info.destination,
            ttl: info.ttl,
            payload: &buffer[..info.length],
        };

        match sessions.receive(lease_now(), &datagram) {
            Ok(reply) => transmits.extend(reply),
            Err(reason) => tracing::debug!(source = %info.source, ?reason, "BFD packet discarded"),
        }
    }
}

/// Publishes the `current` status if it has changed, and logs each path that went up or down.
fn publish(current: Vec<SessionStatus>, publisher: &watch::Sender<Vec<SessionStatus>>) {
    if *publisher.borrow() == current {
        return;
    }

    let previous = publisher.send_replace(current.clone());
    for session in current {
        let already_reported = previous
            .iter()
            .any(|old| old.name == session.name && old.up == session.up);
        if session.up.is_some() && !already_reported {
            let SessionStatus {
                name,
                state,
                reason,
                ..
            } = session;
            tracing::info!(session = name, %state, reason, "BFD session changed state");
        }
    }
}
