//! The clients of a site, and the results that they get.

use crate::vm::network::{
    Connection, Network, PROBE_TIMEOUT, SECOND_DIRECTOR, V4, V6, add_addresses, socket_addr,
};
use anyhow::{Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::wait::wait_for;
use std::collections::HashMap;
use std::net::{SocketAddr, UdpSocket};

/// The addresses of the persistent clients, for each family.
const SOURCES: [[&str; 6]; 2] = [
    [
        "10.6.0.3", "10.6.0.4", "10.6.0.5", "10.6.0.6", "10.6.0.7", "10.6.0.8",
    ],
    [
        "fd06::3", "fd06::4", "fd06::5", "fd06::6", "fd06::7", "fd06::8",
    ],
];
/// The result of a request without a reply.
const NO_REPLY: &str = "-";

/// A client, and the address that it connects to.
///
/// All but the last make one request for each word of the expected result. They return the sorted
/// names of the servers that have replied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Client {
    Tcp(&'static str),
    /// Accepts replies only from the VIP.
    Udp(&'static str),
    /// lb2, from its own address. It is the holder only after the failover.
    Director(&'static str),
    /// Six clients that keep a connection to the first address open, and make new ones to the
    /// second. The result counts the open connections, and the clients that keep their server.
    Persistent([&'static str; 2]),
}

/// Runs the clients of one site.
pub struct Clients<'a> {
    network: &'a Network,
    lb2: &'a Host,
    /// The first connection of each persistent client, in the order of [`SOURCES`].
    open: HashMap<Client, Vec<Connection>>,
}

impl<'a> Clients<'a> {
    pub fn new(network: &'a Network, lb2: &'a Host) -> Result<Self> {
        add_addresses(&network.client, "eth0", &SOURCES.concat())?;
        Ok(Self {
            network,
            lb2,
            open: HashMap::new(),
        })
    }

    /// Waits until `client` gets the `expected` result. Persistent clients have only one attempt,
    /// so another client must have waited for the service.
    pub fn expect(&mut self, client: Client, expected: &str) -> Result<()> {
        let compare = |result: String| {
            ensure!(result == expected, "{client:?} got `{result}`");
            Ok(())
        };
        let wait = |request: &dyn Fn() -> Result<String>| {
            wait_for(&format!("`{expected}`"), || {
                compare(collect_replies(expected.split(' ').count(), request))
            })
        };

        match client {
            Client::Tcp(target) => wait(&|| self.network.probe(target.parse()?)),
            Client::Udp(target) => wait(&|| self.exchange_datagram(target.parse()?)),
            Client::Director(target) => wait(&|| self.connect_from_lb2(target.parse()?)),
            Client::Persistent([first, second]) => {
                if !self.open.contains_key(&client) {
                    let connections = self.open_synchronized(first.parse()?)?;
                    self.open.insert(client, connections);
                }
                compare(self.count_undisturbed(client, second.parse()?))
            }
        }
    }

    fn exchange_datagram(&self, target: SocketAddr) -> Result<String> {
        let any = socket_addr(["0.0.0.0", "::"][family_of(target)], 0);
        let client = self.network.client.netns();
        let socket = client.run(|| Ok(UdpSocket::bind(any)?))?;
        socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
        socket.connect(target)?;

        socket.send(b"request")?;
        let mut reply = [0; 64];
        let length = socket.recv(&mut reply)?;
        Ok(String::from_utf8_lossy(&reply[..length]).into_owned())
    }

    fn connect_from_lb2(&self, target: SocketAddr) -> Result<String> {
        let source = socket_addr(SECOND_DIRECTOR[family_of(target)], 0);
        Ok(Connection::open(self.lb2, Some(source), target, PROBE_TIMEOUT)?.server)
    }

    /// Connects from each of the [`SOURCES`], and waits until lb2 knows these connections.
    fn open_synchronized(&self, target: SocketAddr) -> Result<Vec<Connection>> {
        let mut connections = Vec::new();
        for source in SOURCES[family_of(target)] {
            connections.push(self.network.connect_from(socket_addr(source, 0), target)?);
        }

        for connection in &mut connections {
            connection.ping()?;
        }
        for connection in &mut connections {
            connection.wait_synchronized(self.lb2)?;
        }
        Ok(connections)
    }

    fn count_undisturbed(&mut self, client: Client, target: SocketAddr) -> String {
        let connections = self.open.entry(client).or_default();

        // In reverse order, round robin would give each client the other server.
        let mut bindings = 0;
        for (source, old) in SOURCES[family_of(target)].iter().zip(&*connections).rev() {
            let new = self.network.connect_from(socket_addr(source, 0), target);
            bindings += usize::from(new.is_ok_and(|new| new.server == old.server));
        }

        connections.retain_mut(|connection| connection.ping().is_ok());
        format!("{} connections, {bindings} bindings", connections.len())
    }
}

fn family_of(address: SocketAddr) -> usize {
    if address.is_ipv4() { V4 } else { V6 }
}

/// Makes `count` requests, and stops after the first without a reply.
fn collect_replies(count: usize, request: impl Fn() -> Result<String>) -> String {
    let mut replies = Vec::new();
    for _ in 0..count {
        let Ok(reply) = request() else {
            replies.push(NO_REPLY.to_owned());
            break;
        };
        replies.push(reply);
    }

    replies.sort();
    replies.join(" ")
}
