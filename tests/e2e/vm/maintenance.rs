//! The recipe for maintenance without a lost request, with Debian's HAProxy and nginx.
//!
//! The guest has no systemd, so a shell function replaces `systemctl reload`. A reboot ends both
//! daemons, and removes what hamesh has left in the kernel.

use super::daemon::{Daemon, lease_toml};
use super::network::{attach_host, ip};
use crate::harness::hamesh;
use crate::recipe::{self, HTTP_VIP, WEB_SERVERS};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::{Host, Process};
use hamesh_lab::wait::{TIMEOUT, wait_for};
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

const RECIPE: &str = "lossless-maintenance";
const GATEWAY: &str = "10.0.0.250";
/// nginx sends a third of a download per second.
const DOWNLOAD_SIZE: usize = 30 << 10;
/// A request without a byte for this long has failed. It covers three retransmissions of a SYN.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_PAUSE: Duration = Duration::from_millis(200);
/// Several requests of each client.
const OBSERVATION_TIME: Duration = Duration::from_secs(4);

/// Each client's path, and whether it keeps its connection open. IPVS sends the two clients of each
/// kind to different hosts.
const CLIENTS: [(&str, bool); 5] = [
    ("/", true),
    ("/", true),
    ("/download", false),
    ("/download", false),
    ("/", false),
];

struct Director {
    daemon: Daemon,
    address: &'static str,
    haproxy: Process,
}

impl Director {
    fn install(host: &Host, address: &'static str) -> Result<Self> {
        let daemon = Daemon::configure(host, address, "")?;
        let file = fs::read_to_string(recipe::source_dir(RECIPE).join("cluster.toml"))?;
        daemon.write_cluster_toml(&(file + &lease_toml()))?;
        Ok(Self {
            daemon,
            address,
            haproxy: start_haproxy(host)?,
        })
    }

    /// Runs the recipe's commands under `heading`, for this host instead of lb1.
    fn run_section(&self, heading: &str) -> Result<()> {
        let host = &self.daemon.host;
        let commands = recipe::commands(RECIPE, heading)?
            .replace("lb1", host.name())
            .replace("10.0.0.11", self.address);
        let functions = format!(
            "hamesh() {{ '{}' \"$@\" --config '{}/hamesh.toml'; }}
             systemctl() {{ [ \"$*\" = 'reload haproxy' ] && kill -USR2 {}; }}\n",
            hamesh().display(),
            host.dir().display(),
            self.haproxy.id(),
        );
        host.bash(&(functions + &commands)).map(drop)
    }

    /// The host returns with HAProxy, but hamesh has yet to start.
    fn reboot(&mut self) -> Result<()> {
        self.daemon.stop()?;
        self.haproxy.signal(Signal::SIGTERM)?;
        self.haproxy
            .wait(TIMEOUT)?
            .context("HAProxy did not exit")?;
        self.daemon.command(&["remove-gate"])?;

        self.haproxy = start_haproxy(&self.daemon.host)?;
        Ok(())
    }
}

fn start_haproxy(host: &Host) -> Result<Process> {
    let file = recipe::source_dir(RECIPE).join("haproxy.cfg");
    let arguments = ["-W".into(), "-f".into(), file.into()];
    host.start("haproxy", Path::new("haproxy"), &arguments, &[])
}

fn start_web_servers(host: &Host) -> Result<Process> {
    ip(host, &format!("addr add {}/24 dev eth0", WEB_SERVERS[1]))?;
    fs::write(host.dir().join("download"), [0; DOWNLOAD_SIZE])?;

    let path = host.dir().join("nginx.conf");
    let text = format!(
        "daemon off; master_process off; events {{}}
         http {{ server {{
             listen 80; access_log off;
             location = / {{ return 200 page; }}
             location = /download {{ root {}; limit_rate {}; }}
         }} }}",
        host.dir().display(),
        DOWNLOAD_SIZE / 3,
    );
    fs::write(&path, text)?;
    host.start(
        "nginx",
        Path::new("nginx"),
        &["-c".into(), path.into()],
        &[],
    )
}

pub fn both_hosts_reboot_without_a_lost_request(dir: &Path) -> Result<()> {
    let client = Host::new("client", dir)?;
    ip(
        &client,
        &format!(
            "link add lan address 02:00:00:00:00:fe up type bridge; addr add {GATEWAY}/24 dev lan"
        ),
    )?;
    let add_host = |name: &str, address: &str| {
        let host = attach_host(dir, name, &client, "lan")?;
        let commands = format!("link set eth0 up; addr add {address}/24 dev eth0");
        ip(&host, &commands).map(|_| host)
    };

    let _web = start_web_servers(&add_host("web", WEB_SERVERS[0])?)?;
    let mut lb1 = Director::install(&add_host("lb1", "10.0.0.11")?, "10.0.0.11")?;
    let mut lb2 = Director::install(&add_host("lb2", "10.0.0.12")?, "10.0.0.12")?;
    lb1.daemon.command(&["init"])?;
    lb1.daemon.start()?;
    lb1.daemon.wait_gate_open()?;
    lb1.daemon.join(&mut lb2.daemon, "director")?;
    lb2.daemon.command(&["pair", "tie-breaker", GATEWAY])?;
    wait_for("a healthy pair", || {
        lb2.daemon.command(&["status", "--check"])
    })?;

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let (client, is_done) = (&client, &is_done);
        let threads = CLIENTS.map(|(path, keeps_alive)| {
            scope.spawn(move || {
                client
                    .netns()
                    .run(|| request_until(is_done, path, keeps_alive))
            })
        });

        // The first host holds the VIP, and the second one has taken it by its turn.
        let result = maintain(&mut lb1, &lb2).and_then(|()| maintain(&mut lb2, &lb1));
        is_done.store(true, Ordering::Relaxed);

        for (thread, (path, keeps_alive)) in threads.into_iter().zip(CLIENTS) {
            let name = format!("the client of {path} with keep-alive {keeps_alive}");
            let requests = thread.join().ok().context("a client panicked")?;
            let count = requests.with_context(|| format!("{name} has lost a request"))?;
            ensure!(count > 1, "{name} has made {count} requests");
        }
        result
    })
}

fn maintain(director: &mut Director, other: &Director) -> Result<()> {
    sleep(OBSERVATION_TIME);
    director.run_section("Before the reboot")?;
    director.reboot()?;

    // The server passes its check, but would discard the clients' packets.
    let server = format!("{}:80", director.address);
    other
        .daemon
        .command(&["service", "enable", "web", &server])?;
    let name = director.daemon.host.name();
    other
        .daemon
        .wait_warning(&format!("waits until {name} is connected"))?;
    sleep(OBSERVATION_TIME);
    other
        .daemon
        .command(&["service", "drain", "web", &server])?;

    director.daemon.start()?;
    director.run_section("After the reboot")?;
    wait_for("a healthy pair", || {
        other.daemon.command(&["status", "--check"])
    })
    .map(drop)
}

/// Returns the number of requests, or the error of the first that fails.
fn request_until(is_done: &AtomicBool, path: &str, keeps_alive: bool) -> Result<usize> {
    let mut connection = None;
    let mut count = 0;
    while !is_done.load(Ordering::Relaxed) {
        let mut stream = match connection.take() {
            Some(stream) => stream,
            None => BufReader::new(TcpStream::connect_timeout(&HTTP_VIP, REQUEST_TIMEOUT)?),
        };
        let headers = request(&mut stream, path)?;
        if keeps_alive && !headers.contains("connection: close") {
            connection = Some(stream);
        }

        count += 1;
        sleep(REQUEST_PAUSE);
    }
    Ok(count)
}

/// Reads a whole response, and returns its header lines in lower case.
fn request(stream: &mut BufReader<TcpStream>, path: &str) -> Result<BTreeSet<String>> {
    stream.get_ref().set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let text = format!("GET {path} HTTP/1.1\r\nHost: web\r\n\r\n");
    stream.get_mut().write_all(text.as_bytes())?;

    let mut headers = BTreeSet::new();
    for line in stream.by_ref().lines() {
        let line = line?;
        if line.is_empty() {
            break;
        }
        headers.insert(line.to_lowercase());
    }
    ensure!(headers.contains("http/1.1 200 ok"), "{headers:?}");

    let mut lines = headers.iter();
    let length = lines.find_map(|line| line.strip_prefix("content-length: "));
    let length = length.context("no Content-Length")?.parse()?;
    let received = io::copy(&mut stream.take(length), &mut io::sink())?;
    ensure!(received == length, "{received} of {length} bytes");
    Ok(headers)
}
