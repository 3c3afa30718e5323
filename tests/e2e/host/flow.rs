//! Application traffic whose two ends the test controls, so that it can check each direction
//! separately.

use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::wait::{TIMEOUT, holds_for, wait_for};
use socket2::{Domain, SockAddr, Socket, Type};
use std::io::Read;
use std::net::SocketAddr;
use std::time::Duration;

/// How long to wait for packets that must not arrive. It includes one retransmission of a SYN.
const DROP_WINDOW: Duration = Duration::from_millis(1500);

/// The two ends of a flow.
#[derive(Clone, Debug)]
pub struct Endpoints {
    pub name: &'static str,
    pub client: Host,
    /// The address that the client connects to.
    pub target: SocketAddr,
    pub server: Host,
    /// The address that the server binds.
    pub listen: SocketAddr,
    /// False if the replies do not get a VIP as their source on the director, as with direct
    /// routing.
    pub fenced_replies: bool,
}

/// An established TCP connection or UDP flow.
pub struct Flow {
    endpoints: Endpoints,
    kind: Type,
    listener: Socket,
    client: Socket,
    server: Socket,
    /// The client's address as the server sees it.
    peer: SockAddr,
}

impl Flow {
    /// Opens a TCP and a UDP flow, and checks that both carry data in both directions.
    pub fn open_both(endpoints: &Endpoints) -> Result<[Self; 2]> {
        let open = |kind| Self::open(endpoints, kind).with_context(|| describe(endpoints, kind));
        Ok([open(Type::STREAM)?, open(Type::DGRAM)?])
    }

    fn open(endpoints: &Endpoints, kind: Type) -> Result<Self> {
        let listener = socket(&endpoints.server, endpoints.listen, kind)?;
        // For TPROXY. Linux applies this option to IPv6 sockets too.
        listener.set_ip_transparent_v4(true)?;
        listener.set_reuse_address(true)?;
        listener.bind(&endpoints.listen.into())?;
        let client = socket(&endpoints.client, endpoints.target, kind)?;
        let (server, peer) = if kind == Type::STREAM {
            listener.listen(8)?;
            client
                .connect_timeout(&endpoints.target.into(), TIMEOUT)
                .context("connecting")?;
            listener.accept().context("accepting")?
        } else {
            client.connect(&endpoints.target.into())?;
            client.send(b"x")?;
            let peer = listener
                .peek_sender()
                .context("receiving the first datagram")?;
            (&listener).read_exact(&mut [0])?;
            (listener.try_clone()?, peer)
        };
        [&listener, &client, &server]
            .iter()
            .try_for_each(|socket| socket.set_nonblocking(true))?;
        let flow = Self {
            endpoints: endpoints.clone(),
            kind,
            listener,
            client,
            server,
            peer,
        };
        flow.send();
        wait_for("a request", || Ok((&flow.server).read_exact(&mut [0])?))?;
        wait_for("a reply", || Ok((&flow.client).read_exact(&mut [0])?))?;
        Ok(flow)
    }

    /// Sends one byte in each direction. A closed gate can make a call fail.
    fn send(&self) {
        self.client.send(b"x").ok();
        self.server.send_to(b"x", &self.peer).ok();
    }

    /// Starts another flow from a new port, without waiting for the result.
    fn start_another(&self) -> Result<Socket> {
        let client = socket(&self.endpoints.client, self.endpoints.target, self.kind)?;
        client.set_nonblocking(true)?;
        client.connect(&self.endpoints.target.into()).ok();
        client.send(b"x").ok();
        Ok(client)
    }

    fn leaks(&self) -> impl Iterator<Item = String> {
        let has_data = |mut socket: &Socket| socket.read_exact(&mut [0]).is_ok();
        let received = [
            ("request", has_data(&self.server)),
            (
                "reply",
                self.endpoints.fenced_replies && has_data(&self.client),
            ),
            ("new connection", self.listener.accept().is_ok()),
        ];
        let leaks = received.into_iter().filter(|(_, received)| *received);
        leaks.map(|(packet, _)| format!("{}: {packet}", describe(&self.endpoints, self.kind)))
    }
}

/// Checks that the flows carry no data in either direction, and that no new flow reaches their
/// servers.
pub fn check_blocked(flows: &[Flow]) -> Result<()> {
    flows.iter().for_each(Flow::send);
    let _attempts = flows
        .iter()
        .map(Flow::start_another)
        .collect::<Result<Vec<_>>>()?;
    holds_for(DROP_WINDOW, || {
        let leaks: Vec<_> = flows.iter().flat_map(Flow::leaks).collect();
        ensure!(
            leaks.is_empty(),
            "traffic passed without a lease:\n{}",
            leaks.join("\n")
        );
        Ok(())
    })
}

fn socket(host: &Host, address: SocketAddr, kind: Type) -> Result<Socket> {
    let socket = host
        .netns()
        .run(|| Ok(Socket::new(Domain::for_address(address), kind, None)?))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

fn describe(endpoints: &Endpoints, kind: Type) -> String {
    let protocol = if kind == Type::STREAM { "TCP" } else { "UDP" };
    format!(
        "{}, {protocol} from {} to {}",
        endpoints.name,
        endpoints.client.name(),
        endpoints.target
    )
}
