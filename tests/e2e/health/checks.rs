//! Every check type against real servers: nginx and HAProxy with TLS, BIND, dnsmasq and OpenSMTPD.

use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, anyhow, ensure};
use hamesh_balancer::DirectAccess;
use hamesh_balancer::health::{CheckResult, check};
use hamesh_config::Check;
use hamesh_lab::host::{Host, Process, find_program};
use hamesh_lab::wait::{TIMEOUT, wait_for};
use std::ffi::OsString;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The failure reason of a check that times out.
const TIMED_OUT: &str = "no response within";
/// The timeout of a check that is expected to time out.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
const PAGE: &str = "all is well\n";

const NGINX: &str = r#"daemon off; worker_processes 1; error_log stderr; pid DIR/nginx.pid;
events { worker_connections 64; }
http {
  access_log off; client_body_temp_path DIR/b; proxy_temp_path DIR/p; fastcgi_temp_path DIR/f; uwsgi_temp_path DIR/u; scgi_temp_path DIR/s;
  server { listen 127.0.0.1:8080; listen [::1]:8080; listen 127.0.0.1:8443 ssl; server_name www.example.org;
    ssl_certificate DIR/cert.pem; ssl_certificate_key DIR/key.pem; ssl_protocols TLSv1.2 TLSv1.3; root DIR/www;
    location /moved { return 301 /page; }
    location /busy { return 503; } }
  server { listen 127.0.0.1:8443 ssl; server_name other.example.org;
    ssl_certificate DIR/cert.pem; ssl_certificate_key DIR/key.pem; return 404; }
  server { listen 127.0.0.1:8444 ssl; ssl_certificate DIR/cert.pem; ssl_certificate_key DIR/key.pem; root DIR/www;
    ssl_client_certificate DIR/cert.pem; ssl_verify_client on; }
}
"#;

/// Proxies to nginx, except for a few fixed responses and one backend that is down.
const HAPROXY: &str = r#"defaults
  mode http
  timeout connect 60s
  timeout client 60s
  timeout server 60s
frontend web
  bind 127.0.0.1:8090
  bind 127.0.0.1:8490 ssl crt DIR/both.pem alpn h2,http/1.1 strict-sni
  monitor-uri /alive
  http-request return status 200 content-type text/plain string "here I am" if { path /own }
  http-request deny deny_status 429 if { path /often }
  use_backend none if { path /none }
  default_backend nginx
backend nginx
  server nginx 127.0.0.1:8080
backend none
  server none 127.0.0.1:8081
"#;

const NAMED: &str = r#"options {
  directory "DIR"; listen-on port 5310 { 127.0.0.1; }; listen-on-v6 port 5310 { ::1; };
  recursion no; pid-file none; session-keyfile none; lock-file none; dnssec-validation no;
};
controls {};
zone "example.org" { type primary; file "zone"; };
"#;

const ZONE: &str = r#"$TTL 60
@ IN SOA ns hostmaster 1 3600 600 86400 60
@ NS ns
@ MX 10 mail
@ TXT "of a test"
ns A 127.0.0.1
mail A 127.0.0.1
www A 10.77.0.100
www AAAA 2001:db8::100
web CNAME www
"#;

const SMTPD: &str =
    "listen on 127.0.0.1 port 2525\naction none relay\nmatch for domain none.invalid action none\n";

/// A query for the SOA record of example.org, with ID 0xabcd.
const DNS_QUERY: &str = "abcd00000001000000000000076578616d706c65036f72670000060001";

/// Rejects TCP connections to the DNS servers unless the check applies its `mark`, `source` and
/// `source_port`.
const FILTER: &str =
    "add table inet checks; add chain inet checks out { type filter hook output priority 0; };
    add rule inet checks out tcp dport 5310 meta mark != 7 reject with tcp reset;
    add rule inet checks out tcp dport 5300 ip saddr != 127.0.0.9 reject with tcp reset;
    add rule inet checks out tcp dport 5300 tcp sport != 3333 reject with tcp reset";

/// Server address, check options, and the start of the failure reason. The reason is empty if the
/// check must pass.
const CHECKS: &[(&str, &str, &str)] = &[
    ("127.0.0.1:8080", "tcp = {}", ""),
    ("127.0.0.1:8081", "tcp = {}", "connection refused"),
    (
        "[::1]:8080",
        r#"http = { path = "/page", regex = "^all is" }"#,
        "",
    ),
    (
        "127.0.0.1:8080",
        r#"http = { path = "/page", version = "1.0", digest = "DIGEST" }"#,
        "",
    ),
    (
        "127.0.0.1:8080",
        r#"http = { path = "/page", digest = "DIGEST", no_regex = "ill" }"#,
        "",
    ),
    (
        "127.0.0.1:8080",
        r#"http = { path = "/page", digest = "0123456789abcdef0123456789abcdef" }"#,
        "unexpected digest DIGEST",
    ),
    (
        "127.0.0.1:8080",
        r#"http = { path = "/moved" }"#,
        "HTTP status 301",
    ),
    (
        "127.0.0.1:8080",
        r#"http = { path = "/moved", status = "200, 300-399" }"#,
        "",
    ),
    (
        "127.0.0.1:8080",
        r#"http = { path = "/busy" }"#,
        "HTTP status 503",
    ),
    (
        "127.0.0.1:8443",
        r#"https = { path = "/page", host = "www.example.org", regex = "well" }"#,
        "",
    ),
    (
        "127.0.0.1:8443",
        r#"https = { path = "/page", host = "www.example.org", ca = "DIR/cert.pem" }"#,
        "",
    ),
    (
        "127.0.0.1:8443",
        r#"https = { path = "/page", host = "other.example.org" }"#,
        "HTTP status 404",
    ),
    (
        "127.0.0.1:8443",
        r#"https = { path = "/page", host = "other.example.org", ca = "DIR/cert.pem" }"#,
        "TLS: invalid peer certificate",
    ),
    (
        "127.0.0.1:8443",
        r#"https = { path = "/page", host = "www.example.org", ca = "DIR/other.pem" }"#,
        "TLS: ",
    ),
    ("127.0.0.1:8080", r#"https = { path = "/page" }"#, "TLS: "),
    (
        "127.0.0.1:8443",
        r#"http = { path = "/page" }"#,
        "HTTP status 400",
    ),
    (
        "127.0.0.1:8444",
        r#"https = { path = "/page" }"#,
        "HTTP status 400",
    ),
    (
        "127.0.0.1:8444",
        r#"https = { path = "/page", certificate = "DIR/cert.pem", key = "DIR/key.pem" }"#,
        "",
    ),
    ("127.0.0.1:8090", r#"http = { path = "/alive" }"#, ""),
    (
        "127.0.0.1:8090",
        r#"http = { path = "/own", regex = "^here I am$" }"#,
        "",
    ),
    (
        "127.0.0.1:8090",
        r#"http = { path = "/page", digest = "DIGEST" }"#,
        "",
    ),
    (
        "127.0.0.1:8090",
        r#"http = { path = "/page", version = "1.0", digest = "DIGEST" }"#,
        "",
    ),
    (
        "127.0.0.1:8090",
        r#"http = { path = "/often" }"#,
        "HTTP status 429",
    ),
    (
        "127.0.0.1:8090",
        r#"http = { path = "/none" }"#,
        "HTTP status 503",
    ),
    (
        "127.0.0.1:8490",
        r#"https = { path = "/own", host = "www.example.org", ca = "DIR/cert.pem" }"#,
        "",
    ),
    (
        "127.0.0.1:8490",
        r#"https = { path = "/own", host = "www.example.org", sni = "" }"#,
        "TLS: ",
    ),
    (
        "127.0.0.1:5310",
        r#"dns = { name = "www.example.org", type = "A" }"#,
        "",
    ),
    (
        "[::1]:5310",
        r#"dns = { name = "www.example.org", type = "AAAA" }"#,
        "",
    ),
    (
        "127.0.0.1:5310",
        r#"dns = { name = "web.example.org", type = "CNAME" }"#,
        "",
    ),
    (
        "127.0.0.1:5310",
        r#"dns = { name = "example.org", type = "SOA" }"#,
        "",
    ),
    (
        "127.0.0.1:5310",
        r#"dns = { name = "example.org", type = "NS" }"#,
        "",
    ),
    (
        "127.0.0.1:5310",
        r#"dns = { name = "example.org", type = "MX" }"#,
        "",
    ),
    (
        "127.0.0.1:5310",
        r#"dns = { name = "example.org", type = "TXT" }"#,
        "",
    ),
    (
        "127.0.0.1:5310",
        r#"dns = { name = "nobody.example.org", type = "A" }"#,
        "DNS response code NXDOMAIN",
    ),
    (
        "127.0.0.1:5310",
        r#"dns = { name = "elsewhere.example.net", type = "A" }"#,
        "DNS response code REFUSED",
    ),
    (
        "127.0.0.1:5300",
        r#"dns = { name = "www.example.org", type = "A" }"#,
        "",
    ),
    (
        "127.0.0.1:5300",
        r#"dns = { name = "mail.example.org", type = "MX" }"#,
        "DNS response code NXDOMAIN",
    ),
    ("127.0.0.1:5301", "dns = {}", "port unreachable"),
    (
        "127.0.0.1:5310",
        r#"udp = { payload = "DNS_QUERY", reply = "abcd84XX" }"#,
        "",
    ),
    (
        "127.0.0.1:5301",
        r#"udp = { payload = "DNS_QUERY" }"#,
        "port unreachable",
    ),
    // See `FILTER`.
    ("127.0.0.1:5310", "tcp = {}", "connection refused"),
    ("127.0.0.1:5310", "tcp = {}, mark = 7", ""),
    ("127.0.0.1:5300", "tcp = {}", "connection refused"),
    (
        "127.0.0.1:5300",
        r#"tcp = {}, source = "127.0.0.9", source_port = 3333, interface = "lo""#,
        "",
    ),
    (
        "127.0.0.1:2525",
        r#"smtp = { helo = "lb.example.org" }"#,
        "",
    ),
    ("127.0.0.1:8080", r#"smtp = {}"#, TIMED_OUT),
    ("127.0.0.1:1", "ping = {}", ""),
    ("[::1]:1", "ping = {}", ""),
    ("127.0.0.1:1", r#"process = { name = "dnsmasq" }"#, ""),
    (
        "127.0.0.1:1",
        r#"process = { name = "no-such-program" }"#,
        "process no-such-program is not running",
    ),
];

pub fn cases() -> Vec<TestCase> {
    let programs = [
        "nft",
        "keepalived",
        "openssl",
        "nginx",
        "haproxy",
        "named",
        "dnsmasq",
        "smtpd",
    ];
    // nginx and smtpd change user.
    vec![
        TestCase::new(
            "health::checks_classify_real_servers",
            checks_classify_real_servers,
        )
        .full()
        .needs(&programs)
        .needs_root(),
    ]
}

fn checks_classify_real_servers(dir: &Path) -> Result<()> {
    let host = Host::new("pool", dir)?;
    write_server_files(&host)?;
    let _servers = start_servers(&host)?;
    host.output(&program("nft")?, &[FILTER], TIMEOUT)?;
    // Page digests must be compatible with keepalived's genhash.
    let genhash = run(&host, "keepalived", "-T -s 127.0.0.1 -p 8080 -u /page")?;
    let digest = genhash
        .split_whitespace()
        .last()
        .context("genhash printed nothing")?;
    let expand = |text: &str| {
        expand_dir(
            &host,
            &text
                .replace("DIGEST", digest)
                .replace("DNS_QUERY", DNS_QUERY),
        )
    };
    for &(address, options, expected) in CHECKS {
        let timeout = if expected == TIMED_OUT {
            SHORT_TIMEOUT
        } else {
            TIMEOUT
        };
        let check = parse_check(host.dir(), &expand(options), timeout)?;
        let address: SocketAddr = address.parse()?;
        let result = host.netns().run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            Ok(runtime.block_on(check::run(DirectAccess, address, &check)))
        })?;
        let matches = match &result.result {
            CheckResult::Up(_) => expected.is_empty(),
            CheckResult::Down(reason) => {
                !expected.is_empty() && reason.starts_with(&expand(expected))
            }
            CheckResult::Skipped(_) => false,
        };
        ensure!(
            matches,
            "{address} {options}: {result:?}, expected {expected:?}"
        );
    }
    Ok(())
}

/// Parses the options of a check as part of a complete configuration.
fn parse_check(dir: &Path, options: &str, timeout: Duration) -> Result<Check> {
    let cluster = format!(
        r#"[vip.web]
interface = "eth0"
vrid = 1
addresses = ["10.77.0.100/24"]
[service.web]
vip = "web"
listen = "10.77.0.100:80"
forwarding = "nat"
server = [{{ address = "127.0.0.1:1" }}]
check = {{ {options}, timeout = "{}s" }}
"#,
        timeout.as_secs()
    );
    fs::write(dir.join("cluster.toml"), cluster)?;
    let node = "[node]\nname = \"lb1\"\nlisten = \"10.77.9.9:7112\"\ncluster = \"cluster.toml\"\n";
    fs::write(dir.join("hamesh.toml"), node)?;
    let config = hamesh_config::load(&dir.join("hamesh.toml"))
        .map_err(|errors| anyhow!("{options}: {errors}"))?;
    config.services["web"].servers[0]
        .checks
        .first()
        .cloned()
        .context("the server has no check")
}

fn write_server_files(host: &Host) -> Result<()> {
    for (key, certificate) in [("key", "cert"), ("other-key", "other")] {
        let request = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=www.example.org \
             -addext subjectAltName=DNS:www.example.org -addext basicConstraints=critical,CA:FALSE \
             -keyout DIR/{key}.pem -out DIR/{certificate}.pem"
        );
        run(host, "openssl", &request)?;
    }
    let dir = host.dir();
    let bundle = [
        fs::read(dir.join("cert.pem"))?,
        fs::read(dir.join("key.pem"))?,
    ]
    .concat();
    fs::write(dir.join("both.pem"), bundle)?;
    fs::create_dir(dir.join("www"))?;
    for (name, text) in [
        ("www/page", PAGE),
        ("nginx.conf", NGINX),
        ("haproxy.cfg", HAPROXY),
        ("named.conf", NAMED),
        ("zone", ZONE),
        ("smtpd.conf", SMTPD),
    ] {
        fs::write(dir.join(name), expand_dir(host, text))?;
    }
    Ok(())
}

fn start_servers(host: &Host) -> Result<Vec<Process>> {
    let start = |name: &str, arguments: &str| {
        host.start(
            name,
            &program(name)?,
            &split_arguments(host, arguments),
            &[],
        )
    };
    let servers = vec![
        start("nginx", "-p DIR -c DIR/nginx.conf")?,
        start(
            "dnsmasq",
            "-d -C /dev/null -p 5300 --listen-address=127.0.0.1 --bind-interfaces --no-resolv --no-hosts --pid-file= \
             --user=root --local=/example.org/ --host-record=www.example.org,10.77.0.100",
        )?,
        start("smtpd", "-d -f DIR/smtpd.conf")?,
        start("haproxy", "-db -f DIR/haproxy.cfg")?,
        start("named", "-g -n 1 -c DIR/named.conf")?,
    ];
    for port in [8080, 8444, 8090, 8490, 5300, 5310, 2525] {
        wait_for(&format!("a listener on port {port}"), || {
            let sockets = host
                .netns()
                .run(|| Ok(fs::read_to_string("/proc/thread-self/net/tcp")?))?;
            ensure_contains(&sockets, &[&format!("0100007F:{port:04X} ")])
        })?;
    }
    // BIND listens before it loads its zones.
    wait_for("BIND", || {
        ensure_contains(
            &fs::read_to_string(host.dir().join("named.log"))?,
            &["all zones loaded"],
        )
    })?;
    Ok(servers)
}

fn program(name: &str) -> Result<PathBuf> {
    find_program(name).with_context(|| format!("{name} is not installed"))
}

fn run(host: &Host, name: &str, arguments: &str) -> Result<String> {
    host.output(&program(name)?, &split_arguments(host, arguments), TIMEOUT)
}

fn split_arguments(host: &Host, arguments: &str) -> Vec<OsString> {
    arguments
        .split(' ')
        .map(|argument| expand_dir(host, argument).into())
        .collect()
}

/// Replaces `DIR` with the directory of `host`.
fn expand_dir(host: &Host, text: &str) -> String {
    text.replace("DIR", &host.dir().to_string_lossy())
}
