//! Health checks of real servers.

use super::notify::ScriptCommand;
use super::order::order_by_sort_key;
use super::tls::TlsConfig;
use regex::bytes::{Regex, RegexBuilder};
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

/// The largest UDP payload over IPv4, in bytes.
pub(crate) const MAX_REPLY_LENGTH: u16 = 65_507;

/// A method, its schedule, and the rules that turn its results into up or down.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Check {
    /// The test to perform.
    pub method: CheckMethod,
    /// How the check connects.
    pub connect: ConnectOptions,
    /// The interval between attempts.
    pub interval: Duration,
    /// The interval while `rise` or `fall` is being counted.
    pub retry_interval: Duration,
    /// The time limit of an attempt. Attempts never overlap, even if this exceeds `interval`.
    pub timeout: Duration,
    /// How the intervals and timeouts are counted.
    pub timers: TimerRules,
    /// The period over which the first attempts are spread, unless the node holds the VIP.
    pub warmup: Duration,
    /// Consecutive failures that mark the server down, 1 to 100.
    pub fall: u8,
    /// Consecutive successes that mark the server up, 1 to 100.
    pub rise: u8,
    /// The handling of slow responses.
    pub slow: Option<SlowPolicy>,
    /// The handling of intermittent failures.
    pub loss: Option<LossPolicy>,
}

impl Check {
    /// The time limit for establishing a connection.
    pub fn connect_timeout(&self) -> Duration {
        self.connect.timeout.unwrap_or(self.timeout)
    }

    /// The longest time between two attempts to connect to a server that does not respond.
    pub fn longest_cycle(&self) -> Duration {
        self.connect_timeout() + self.interval.max(self.retry_interval)
    }
}

/// The meaning of a check's timers, which depends on the format of its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimerRules {
    /// An interval begins at the start of an attempt.
    Native,
    /// An interval begins at the end of an attempt, except for a script. The connect timeout also
    /// limits each later step.
    Keepalived,
}

/// The test that a check performs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckMethod {
    /// Opens a TCP connection.
    Tcp,
    /// Sends an HTTP GET request.
    Http(HttpCheck),
    /// Sends a UDP datagram. An ICMP error is a failure.
    Udp {
        /// The payload, which may be empty. `None` sends 32 random bytes.
        payload: Option<Vec<u8>>,
        /// The required reply. With `None`, the server need not reply.
        reply: Option<UdpReply>,
    },
    /// Sends a DNS query over UDP. Any response without an error code is a success.
    Dns {
        /// The domain name to query. `.` is the root.
        name: String,
        /// The record type to query.
        record: DnsRecordType,
    },
    /// Waits for the SMTP greeting, then sends HELO and QUIT.
    Smtp {
        /// The argument of HELO, in printable ASCII.
        helo: String,
    },
    /// Sends an ICMP echo request (RFC 792, RFC 4443).
    Ping,
    /// Runs a local program. Exit status 0 is a success.
    Script {
        /// The program to run.
        command: ScriptCommand,
        /// Whether the script can set the weight. If true, an exit status of 2 to 255 is also a
        /// success, and the weight becomes the status minus 2.
        dynamic: bool,
    },
    /// Reads a number from a local file. A missing number counts as 0.
    File {
        /// The file to read.
        path: PathBuf,
        /// The factor by which the number is multiplied before it is added to the server's weight.
        /// With a factor of 0, a non-zero number is a failure instead.
        weight: i32,
        /// Swaps success and failure. Only set if `weight` is 0.
        reverse: bool,
    },
    /// Succeeds if a local process has this name.
    Process(String),
    /// Succeeds if the named BFD session is up. A change applies at once, without waiting
    /// for the next interval.
    Bfd(String),
}

impl CheckMethod {
    /// The name of the method, in lower case. HTTPS counts as `http`.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Http(_) => "http",
            Self::Udp { .. } => "udp",
            Self::Dns { .. } => "dns",
            Self::Smtp { .. } => "smtp",
            Self::Ping => "ping",
            Self::Script { .. } => "script",
            Self::File { .. } => "file",
            Self::Process(_) => "process",
            Self::Bfd(_) => "bfd",
        }
    }

    /// Returns true if the check connects to a TCP or UDP port.
    pub fn uses_port(&self) -> bool {
        matches!(
            self,
            Self::Tcp | Self::Http(_) | Self::Udp { .. } | Self::Dns { .. } | Self::Smtp { .. }
        )
    }

    /// Returns true if each attempt sends packets to the server.
    pub fn uses_network(&self) -> bool {
        self.uses_port() || *self == Self::Ping
    }

    /// Builds a file check. `reverse` negates a non-zero weight.
    pub(crate) fn file(path: PathBuf, weight: i32, reverse: bool) -> Self {
        Self::File {
            path,
            weight: if reverse { -weight } else { weight },
            reverse: reverse && weight == 0,
        }
    }
}

/// An HTTP request and the requirements on its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpCheck {
    /// The request path, starting with `/`.
    pub path: String,
    /// The `Host` header. Defaults to the server's address.
    pub host: Option<String>,
    /// The protocol version of the request.
    pub version: HttpVersion,
    /// The accepted status codes.
    pub status: Vec<RangeInclusive<u16>>,
    /// The expected MD5 of the body, as in keepalived. It detects changes and provides no security.
    pub digest: Option<[u8; 16]>,
    /// A pattern that must occur in the first MiB of the body.
    pub regex: Option<BodyPattern>,
    /// A pattern that must not occur in the first MiB of the body.
    pub no_regex: Option<BodyPattern>,
    /// Set for HTTPS.
    pub tls: Option<TlsConfig>,
}

impl HttpCheck {
    fn sort_key(&self) -> impl Ord {
        let Self {
            path,
            host,
            version,
            status,
            digest,
            regex,
            no_regex,
            tls,
        } = self;
        let status: Vec<_> = status
            .iter()
            .map(|range| (range.start(), range.end()))
            .collect();
        (path, host, version, status, digest, regex, no_regex, tls)
    }
}

order_by_sort_key!(HttpCheck);

/// A version of HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HttpVersion {
    /// HTTP/1.0, without `Connection: close`.
    Http10,
    /// HTTP/1.0 with `Connection: close`; keepalived's `1.0C`.
    Http10Close,
    /// HTTP/1.1 with `Connection: close`.
    Http11,
}

/// A regular expression in the syntax of the `regex` crate. Patterns compare by their source text.
#[derive(Clone, Debug)]
pub struct BodyPattern(Regex);

impl BodyPattern {
    /// Compiles a pattern. As in keepalived, it matches bytes unless it has the flag `u`.
    ///
    /// A Unicode `\b` would select the slowest engine for every page that is not ASCII.
    pub fn new(text: &str) -> Result<Self, regex::Error> {
        RegexBuilder::new(text).unicode(false).build().map(Self)
    }

    /// Returns true if the pattern occurs anywhere in `body`.
    pub fn is_match(&self, body: &[u8]) -> bool {
        self.0.is_match(body)
    }

    /// Returns the source text.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    fn sort_key(&self) -> &str {
        self.as_str()
    }
}

impl PartialEq for BodyPattern {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for BodyPattern {}

order_by_sort_key!(BodyPattern);

/// The requirements on the reply to a UDP check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UdpReply {
    /// The first bytes, as upper-case hexadecimal digits. `X` matches any digit.
    pub prefix: String,
    /// The accepted lengths in bytes.
    pub length: RangeInclusive<u16>,
}

impl UdpReply {
    fn sort_key(&self) -> impl Ord {
        (&self.prefix, self.length.start(), self.length.end())
    }
}

order_by_sort_key!(UdpReply);

/// A DNS record type (RFC 1035 section 3.2.2, RFC 3596, RFC 4034).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u16)]
#[expect(missing_docs, reason = "the variants are standard DNS mnemonics")]
pub enum DnsRecordType {
    A = 1,
    Ns = 2,
    Cname = 5,
    Soa = 6,
    Mx = 15,
    Txt = 16,
    Aaaa = 28,
    Rrsig = 46,
    Dnskey = 48,
}

/// The socket options of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectOptions {
    /// Replaces the server's address as the destination.
    pub address: Option<IpAddr>,
    /// Replaces the server's port as the destination.
    pub port: Option<u16>,
    /// The source address.
    pub source: Option<IpAddr>,
    /// The source port, or 0 for any. An attempt is skipped if the port is still in use.
    pub source_port: u16,
    /// The interface to bind to.
    pub interface: Option<String>,
    /// The firewall mark of outgoing packets.
    pub mark: Option<NonZeroU32>,
    /// The time limit for establishing the connection. Defaults to [`Check::timeout`].
    pub timeout: Option<Duration>,
}

/// Reduces a server's weight after [`Check::fall`] consecutive slow responses, until
/// [`Check::rise`] fast ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlowPolicy {
    /// A response is slow if it takes longer than this.
    pub threshold: Duration,
    /// The percentage of the weight that a slow server keeps, 1 to 99. With 0, a slow response
    /// counts as a failure instead.
    pub weight_percent: u8,
}

/// Marks a server down if too many recent attempts failed, consecutively or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LossPolicy {
    /// The number of recent attempts to consider, 2 to 100. The policy has no effect until that
    /// many attempts have run.
    pub window: u8,
    /// The number of failures to tolerate, 1 to `window - 1`.
    pub max_failures: u8,
}
