//! Clients that scrape the metrics and browse as the dashboard does, but more often.

use super::testbed::Size;
use anyhow::{Context, Result, ensure};
use derive_more::Display;
use hamesh_lab::metrics::METRICS_ADDRESS;
use hamesh_lab::wait::TIMEOUT;
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, TcpStream};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

/// A client repeats its requests at this interval, or as fast as the responses allow.
const CYCLE: Duration = Duration::from_secs(1);
/// Each route, and the number of cycles between two requests of one client.
const SCHEDULE: [(Route, u32); 6] = [
    (Route::Summary, 1),
    (Route::Service, 1),
    (Route::Explanation, 2),
    (Route::Events, 2),
    (Route::Metrics, 5),
    (Route::FullStatus, 20),
];

#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord)]
pub enum Route {
    #[display("/metrics")]
    Metrics,
    #[display("/v1/status")]
    FullStatus,
    #[display("/v1/status?servers=false")]
    Summary,
    #[display("/v1/services/NAME")]
    Service,
    #[display("/v1/vips/NAME")]
    Explanation,
    #[display("/v1/events")]
    Events,
    /// Its response time ends with the header.
    #[display("/v1/events/stream")]
    EventStream,
}

#[derive(Default)]
pub struct RouteStats {
    /// The response times of the successful requests.
    pub times: Vec<Duration>,
    /// The total size of their bodies.
    pub bytes: u64,
    pub errors: Vec<String>,
}

/// One request, with its response time and the size of its body.
type Sample = (Route, Result<(Duration, u64)>);

/// One round of load.
pub struct Load {
    pub size: Size,
    pub clients: u32,
    /// No request starts after this time.
    pub end: Instant,
}

impl Load {
    /// Runs the clients in the network namespace of the calling thread, and adds their results to
    /// `stats`.
    pub fn run(&self, stats: &mut BTreeMap<Route, RouteStats>) -> Result<()> {
        thread::scope(|scope| {
            let clients = (0..self.clients)
                .map(|client| scope.spawn(move || self.run_client(client)))
                .collect::<Vec<_>>();
            for client in clients {
                for (route, result) in client.join().ok().context("a client panicked")? {
                    let stats = stats.entry(route).or_default();
                    match result {
                        Ok((time, bytes)) => {
                            stats.times.push(time);
                            stats.bytes += bytes;
                        }
                        Err(error) => stats.errors.push(format!("{error:#}")),
                    }
                }
            }
            Ok(())
        })
    }

    /// Browses while an event stream is open.
    fn run_client(&self, client: u32) -> Vec<Sample> {
        sleep(CYCLE * client / self.clients);
        let start = Instant::now();
        let (mut stream, socket) = match open_event_stream(&self.path(Route::EventStream, client)) {
            Ok(opened) => opened,
            Err(error) => {
                return [(Route::EventStream, Err(error))]
                    .into_iter()
                    .chain(self.browse(client))
                    .collect();
            }
        };
        let time = start.elapsed();
        thread::scope(|scope| {
            let reader = scope.spawn(move || io::copy(&mut stream, &mut io::sink()));
            let mut samples = self.browse(client);
            let was_open = !reader.is_finished();
            socket.shutdown(Shutdown::Read).ok();
            let bytes = reader.join().ok().and_then(Result::ok).filter(|_| was_open);
            samples.push((
                Route::EventStream,
                bytes
                    .map(|bytes| (time, bytes))
                    .context("the server closed the stream"),
            ));
            samples
        })
    }

    fn browse(&self, client: u32) -> Vec<Sample> {
        let mut samples = Vec::new();
        // The clients start at different points of the schedule.
        let mut cycle = client;
        while Instant::now() < self.end {
            let next = self.end.min(Instant::now() + CYCLE);
            for (route, period) in SCHEDULE {
                if cycle.is_multiple_of(period) && Instant::now() < self.end {
                    samples.push((
                        route,
                        fetch(&self.path(route, cycle * self.clients + client)),
                    ));
                }
            }
            cycle += 1;
            sleep(next.saturating_duration_since(Instant::now()));
        }
        samples
    }

    /// `number` selects the service or the VIP group.
    fn path(&self, route: Route, number: u32) -> String {
        match route {
            Route::Service => format!("/v1/services/{}?limit=100", self.size.service_name(number)),
            Route::Explanation => format!("/v1/vips/{}", self.size.vip_name(number)),
            Route::EventStream => format!("{route}?after=0"),
            Route::Metrics | Route::FullStatus | Route::Summary | Route::Events => {
                route.to_string()
            }
        }
    }
}

fn fetch(path: &str) -> Result<(Duration, u64)> {
    let start = Instant::now();
    let (mut body, length) = send_request(path)?;
    let received = io::copy(&mut body, &mut io::sink()).context("reading the body")?;
    ensure!(
        length.is_none_or(|length| length == received),
        "the body is incomplete"
    );
    Ok((start.elapsed(), received))
}

/// Returns the body, and a second handle to the connection.
fn open_event_stream(path: &str) -> Result<(BufReader<TcpStream>, TcpStream)> {
    let (body, _) = send_request(path)?;
    let socket = body.get_ref().try_clone()?;
    socket.set_read_timeout(None)?;
    Ok((body, socket))
}

/// Sends a GET request and reads the response header. Returns the unread body and its
/// `Content-Length`.
fn send_request(path: &str) -> Result<(BufReader<TcpStream>, Option<u64>)> {
    let mut stream = TcpStream::connect_timeout(&METRICS_ADDRESS, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(
        format!("GET {path} HTTP/1.1\r\nhost: {METRICS_ADDRESS}\r\nconnection: close\r\n\r\n")
            .as_bytes(),
    )?;
    let mut response = BufReader::with_capacity(256 << 10, stream);
    let lines = (&mut response)
        .lines()
        .take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    let header: Vec<String> = lines
        .collect::<io::Result<_>>()
        .context("reading the header")?;
    let status = header.first().context("the server closed the connection")?;
    ensure!(status.starts_with("HTTP/1.1 200"), "{status}");
    let length = header
        .iter()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    Ok((response, length))
}
