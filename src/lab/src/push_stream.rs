//! A TCP client that only receives, as during a download. It notices a move only by a reset.

use super::client::Worker;
use super::host::Host;
use super::lock;
use anyhow::Result;
use socket2::SockRef;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

const PORT: u16 = 7778;
const SEND_INTERVAL: Duration = Duration::from_millis(10);
/// Lets the kernel repeat a lost SYN once.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// A client that has received nothing for this long is waiting.
const SILENCE_LIMIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Server {
    host: String,
    listener: TcpListener,
    streams: Vec<TcpStream>,
}

impl Server {
    fn send(&mut self) {
        if let Ok((stream, _)) = self.listener.accept()
            && stream.set_nonblocking(true).is_ok()
            && stream.set_nodelay(true).is_ok()
        {
            self.streams.push(stream);
        }
        self.streams.retain_mut(|stream| stream.write(&[0]).is_ok());
    }
}

#[derive(Debug)]
struct Progress {
    servers: Vec<Server>,
    last_byte: Instant,
    longest_wait: Duration,
}

/// A server on each director that sends a byte every 10 ms, and a client of the IPv4 VIP. The client
/// has no timeout, and reconnects after a reset.
#[derive(Debug)]
pub struct PushStream {
    progress: Arc<Mutex<Progress>>,
    #[expect(dead_code, reason = "held for its drop")]
    worker: Worker,
}

impl PushStream {
    /// Starts the servers on `directors`, and the `client`.
    ///
    /// # Errors
    /// A server cannot listen.
    pub fn open(client: &Host, directors: &[&Host], vip: IpAddr) -> Result<Self> {
        let mut servers = Vec::new();
        for host in directors {
            let bind = || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?);
            let listener = host.netns().run(bind)?;
            listener.set_nonblocking(true)?;
            servers.push(Server {
                host: host.name().to_owned(),
                listener,
                streams: Vec::new(),
            });
        }

        let progress = Arc::new(Mutex::new(Progress {
            servers,
            last_byte: Instant::now(),
            longest_wait: Duration::ZERO,
        }));
        let shared = Arc::clone(&progress);
        let host = client.clone();
        let mut stream = None;
        let worker = Worker::repeat(client, move || {
            if stream.is_none() {
                stream = connect(&host, (vip, PORT).into()).ok();
            }
            sleep(SEND_INTERVAL);
            exchange(&mut stream, &mut lock(&shared));
        })?;
        Ok(Self { progress, worker })
    }

    /// Forgets the connections of `director`, as a power loss does. It must be unplugged.
    pub fn forget_connections(&self, director: &Host) {
        let servers = &mut lock(&self.progress).servers;
        for server in servers.iter_mut().filter(|it| it.host == director.name()) {
            for stream in server.streams.drain(..) {
                SockRef::from(&stream).set_linger(Some(Duration::ZERO)).ok();
            }
        }
    }

    /// The longest time without a byte so far.
    #[must_use]
    pub fn longest_wait(&self) -> Duration {
        let progress = lock(&self.progress);
        progress.longest_wait.max(progress.last_byte.elapsed())
    }

    /// Whether the client waits now.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        lock(&self.progress).last_byte.elapsed() > SILENCE_LIMIT
    }
}

fn connect(client: &Host, server: SocketAddr) -> Result<TcpStream> {
    let connect = || Ok(TcpStream::connect_timeout(&server, CONNECT_TIMEOUT)?);
    let stream = client.netns().run(connect)?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}

/// Sends and receives once. Sets `client` to `None` if its connection has ended.
fn exchange(client: &mut Option<TcpStream>, progress: &mut Progress) {
    for server in &mut progress.servers {
        server.send();
    }

    let Some(stream) = client else { return };
    match stream.read(&mut [0; 4096]) {
        Ok(1..) => {
            progress.longest_wait = progress.longest_wait.max(progress.last_byte.elapsed());
            progress.last_byte = Instant::now();
        }
        Err(error) if error.kind() == ErrorKind::WouldBlock => {}
        Ok(0) | Err(_) => *client = None,
    }
}
