//! Services with checked real servers on the lab's standard VIP, and the changes that the directors
//! report for them.

use crate::servers;
use anyhow::{Context, Result, ensure};
use hamesh_lab::VIP;
use hamesh_lab::host::Host;
use hamesh_lab::wait::TIMEOUT;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::SocketAddrV4;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

/// As in the large table of `ipvs-table`.
const SERVERS_PER_SERVICE: u32 = 16;
/// A check interval that outlasts a benchmark. Such servers are checked once, at
/// [`FIRST_CHECKS_PER_SECOND`].
pub const NEVER_AGAIN: Duration = Duration::from_hours(1);
const FIRST_CHECKS_PER_SECOND: u32 = 2_000;
/// In each host's `/run`.
const FIFO_NAME: &str = "changes";

/// The size of a configuration. One failed or successful check changes the state of a server.
#[derive(Clone, Copy)]
pub struct Services {
    pub servers: u32,
    pub check_interval: Duration,
    /// The number of servers that can fail. They have the lowest numbers.
    pub switchable: u32,
    pub switchable_interval: Duration,
}

impl Services {
    /// The name of the service that has this server.
    pub fn service_of(self, server: u32) -> String {
        format!("service{}", server % self.count())
    }

    /// The `[service]` sections of a `cluster.toml`.
    pub fn cluster_toml(self) -> String {
        let check = |interval: Duration| {
            let warmup = if interval < NEVER_AGAIN {
                interval
            } else {
                self.first_checks_time()
            };
            let [interval, warmup] = [interval, warmup].map(humantime::format_duration);
            format!(
                "{{ tcp = {{}}, interval = \"{interval}\", warmup = \"{warmup}\", timeout = \"5s\", rise = 1, fall = 1 }}"
            )
        };
        let server = |number| match number < self.switchable {
            true => {
                let (address, check) = (
                    servers::switchable_address(number),
                    check(self.switchable_interval),
                );
                format!("{{ address = \"{address}\", check = {check} }}")
            }
            false => format!("{{ address = \"{}\" }}", servers::address(number)),
        };
        let service = |number| {
            let members = (number..self.servers).step_by(self.count() as usize);
            format!(
                "[service.{}]\nlisten = \"{VIP}:{}\"\nforwarding = \"nat\"\nserver = [{}]\ncheck = {}\n",
                self.service_of(number),
                1000 + number,
                members.map(server).collect::<Vec<_>>().join(", "),
                check(self.check_interval),
            )
        };
        (0..self.count()).map(service).collect()
    }

    fn first_checks_time(self) -> Duration {
        Duration::from_secs(self.servers.div_ceil(FIRST_CHECKS_PER_SECOND).into())
    }

    fn count(self) -> u32 {
        self.servers.div_ceil(SERVERS_PER_SERVICE)
    }
}

/// A director has added a real server to its pool, or removed it.
#[derive(Clone, Copy, Debug)]
pub struct Change {
    pub director: usize,
    pub server: SocketAddrV4,
    pub up: bool,
    pub time: Instant,
}

/// Reads the notification FIFO of each director. Unlike polling the API, that costs the directors
/// almost no CPU time.
pub struct ChangeReader {
    fifos: Vec<BufReader<File>>,
    received: VecDeque<Change>,
}

impl ChangeReader {
    /// The section of `cluster.toml` that enables the FIFOs.
    pub fn cluster_toml() -> String {
        format!("[notify]\nfifo = [{{ path = \"/run/{FIFO_NAME}\", topic = \"services\" }}]\n")
    }

    /// Opens the FIFOs of running directors, and discards the changes so far.
    pub fn open<'a>(directors: impl IntoIterator<Item = &'a Host>) -> Result<Self> {
        let open = |host: &Host| {
            let path = host.dir().join("run").join(FIFO_NAME);
            let file = File::options()
                .read(true)
                .custom_flags(libc::O_NONBLOCK)
                .open(&path);
            Ok(BufReader::new(
                file.with_context(|| path.display().to_string())?,
            ))
        };
        let fifos = directors.into_iter().map(open).collect::<Result<_>>()?;
        let mut reader = Self {
            fifos,
            received: VecDeque::new(),
        };
        reader.read_available()?;
        reader.received.clear();
        Ok(reader)
    }

    /// Waits for the next change. Its time is accurate if the caller was already waiting.
    pub fn next_change(&mut self) -> Result<Change> {
        loop {
            if let Some(change) = self.received.pop_front() {
                return Ok(change);
            }
            let mut fifos = self
                .fifos
                .iter()
                .map(|fifo| PollFd::new(fifo.get_ref(), PollFlags::IN))
                .collect::<Vec<_>>();
            ensure!(
                poll(&mut fifos, Some(&Timespec::try_from(TIMEOUT)?))? > 0,
                "no server changed in {TIMEOUT:?}"
            );
            self.read_available()?;
        }
    }

    /// hamesh writes each line atomically, so a read that would block ends between two lines.
    fn read_available(&mut self) -> Result<()> {
        let time = Instant::now();
        for (director, fifo) in self.fifos.iter_mut().enumerate() {
            let mut line = String::new();
            while let Ok(length) = fifo.read_line(&mut line) {
                ensure!(length > 0, "a director has closed its FIFO");
                self.received
                    .extend(parse(&line).map(|(server, up)| Change {
                        director,
                        server,
                        up,
                        time,
                    }));
                line.clear();
            }
        }
        Ok(())
    }
}

/// Parses a line such as `RS [10.32.0.1]:tcp:81 [10.77.0.100]:tcp:1000 DOWN`.
fn parse(line: &str) -> Option<(SocketAddrV4, bool)> {
    let (address, rest) = line.strip_prefix("RS [")?.split_once("]:tcp:")?;
    let (port, rest) = rest.split_once(' ')?;
    Some((
        SocketAddrV4::new(address.parse().ok()?, port.parse().ok()?),
        rest.trim_end().ends_with(" UP"),
    ))
}
