//! Compares hamesh's IPVS netlink client with ipvsadm, in both directions.

use super::network::{VIP, ip, parse_ip};
use anyhow::{Context, Result, ensure};
use hamesh_config::IpvsTimeouts;
use hamesh_kernel::ipvs::{Ipvs, SyncDaemon, SyncRole};
use hamesh_lab::host::Host;
use hamesh_model::ipvs::{
    Change, Checksum, Endpoint, Forwarding, Granularity, Persistence, Protocol, RealServer, Scope,
    Service, ServiceKey, Settings, Table, Tunnel, diff,
};
use hamesh_state::address::Family;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::path::Path;
use std::time::Duration;

fn endpoint(literal: &str) -> Endpoint {
    literal
        .parse::<SocketAddr>()
        .expect("a valid socket address literal")
        .into()
}

fn key(protocol: Protocol, literal: &str) -> ServiceKey {
    ServiceKey::Address(protocol, endpoint(literal))
}

pub fn tcp_key(address: SocketAddr) -> ServiceKey {
    ServiceKey::Address(Protocol::Tcp, address.into())
}

pub fn mark(number: u32) -> NonZeroU32 {
    NonZeroU32::new(number).expect("a firewall mark is not 0")
}

pub fn service(
    scheduler: &str,
    servers: impl IntoIterator<Item = (Endpoint, RealServer)>,
) -> Service {
    Service::new(Settings::new(scheduler), servers.into_iter().collect())
}

/// A sync daemon on `eth0` that leaves all optional settings to the kernel.
pub fn sync_daemon(role: SyncRole, id: u8) -> SyncDaemon {
    SyncDaemon {
        role,
        interface: "eth0".to_owned(),
        id,
        maxlen: None,
        group: None,
        port: None,
        ttl: None,
    }
}

pub fn open_ipvs(host: &Host) -> Result<Ipvs> {
    host.netns().run(|| Ok(Ipvs::open()?))
}

/// The VIPs, and the marks of [`sample_table`].
fn default_scope() -> Scope {
    let keys = [
        ServiceKey::Mark(mark(7), Family::V4),
        ServiceKey::Mark(mark(8), Family::V6),
    ]
    .into();
    Scope {
        addresses: VIP.map(parse_ip).into(),
        keys,
    }
}

pub fn write_table(ipvs: &mut Ipvs, desired: &Table) -> Result<()> {
    write_table_in(ipvs, &default_scope(), desired)
}

/// Replaces the services in `scope` with `desired`, and verifies the result by reading it back.
pub fn write_table_in(ipvs: &mut Ipvs, scope: &Scope, desired: &Table) -> Result<()> {
    let current = ipvs.table(scope)?;
    let errors = ipvs.apply(&diff(&current, desired));
    ensure!(errors.is_empty(), "the kernel rejected changes: {errors:?}");
    let written = ipvs.table(scope)?;
    ensure!(
        diff(&written, desired).is_empty(),
        "the kernel has {written:?}, expected {desired:?}"
    );
    Ok(())
}

/// The sorted output of `ipvsadm -Sn`.
pub fn saved_rules(host: &Host) -> Result<String> {
    Ok(sort_lines(&host.bash("ipvsadm -Sn")?))
}

/// The kernel accepts a real server only if it has a route to it.
fn host_with_routes(dir: &Path) -> Result<(Host, Ipvs)> {
    let host = Host::new("director", dir)?;
    ip(
        &host,
        "link add eth0 type veth peer name eth1; link set eth0 up; link set eth1 up; \
         addr add 10.5.0.1/16 dev eth0; addr add fd05::1/64 dev eth0 nodad",
    )?;
    let ipvs = open_ipvs(&host)?;
    Ok((host, ipvs))
}

/// Uses every kind of service, setting and forwarding method.
fn sample_table() -> Table {
    let nat = |weight| RealServer::new(Forwarding::Nat, weight);
    let direct = |weight| RealServer::new(Forwarding::Direct, weight);
    let tunnel = |tunnel| RealServer::new(Forwarding::Tunnel(tunnel), 1);
    let gue = |port, checksum| tunnel(Tunnel::Gue { port, checksum });
    let mut hashed = service("mh", [(endpoint("10.5.0.12:443"), direct(1))]);
    (hashed.settings.flags.first, hashed.settings.flags.second) = (true, true);
    let mut sip = service("rr", [(endpoint("10.5.0.12:5060"), nat(1))]);
    sip.settings.one_packet = true;
    let persistence = |seconds, granularity, engine: Option<&str>| {
        let (timeout, engine) = (Duration::from_secs(seconds), engine.map(str::to_owned));
        Some(Persistence {
            timeout,
            granularity,
            engine,
        })
    };
    sip.settings.persistence =
        persistence(30, Granularity::single_address(Family::V4), Some("sip"));
    let mut all_ports = service("wlc", [(endpoint("10.5.0.12:0"), nat(1))]);
    all_ports.settings.persistence = persistence(
        360,
        Granularity::Netmask(Ipv4Addr::new(255, 255, 255, 0)),
        None,
    );
    let mut marked = service("sh", [(endpoint("[fd05::12]:0"), direct(2))]);
    marked.settings.persistence = persistence(60, Granularity::Prefix(64), None);
    marked.settings.flags.second = true;
    Table::from([
        (
            key(Protocol::Tcp, "10.5.0.100:80"),
            service(
                "wrr",
                [
                    (
                        endpoint("10.5.0.12:8080"),
                        RealServer {
                            forwarding: Forwarding::Nat,
                            weight: 3,
                            upper_threshold: 100,
                            lower_threshold: 10,
                        },
                    ),
                    (endpoint("10.5.0.13:8080"), nat(0)),
                    (endpoint("10.5.0.14:80"), tunnel(Tunnel::Ipip)),
                    (endpoint("10.5.0.15:80"), gue(6080, Checksum::None)),
                    (endpoint("10.5.0.16:80"), gue(6081, Checksum::Full)),
                    (endpoint("10.5.0.17:80"), gue(6082, Checksum::Remote)),
                    (
                        endpoint("10.5.0.18:80"),
                        tunnel(Tunnel::Gre {
                            checksum: Checksum::None,
                        }),
                    ),
                    (
                        endpoint("10.5.0.19:80"),
                        tunnel(Tunnel::Gre {
                            checksum: Checksum::Full,
                        }),
                    ),
                    (endpoint("[fd05::20]:80"), tunnel(Tunnel::Ipip)),
                ],
            ),
        ),
        (key(Protocol::Tcp, "10.5.0.100:0"), all_ports),
        (key(Protocol::Tcp, "10.5.0.100:443"), hashed),
        (key(Protocol::Udp, "10.5.0.100:5060"), sip),
        (key(Protocol::Sctp, "10.5.0.100:9899"), service("lc", [])),
        (
            key(Protocol::Tcp, "[fd05::100]:80"),
            service("fo", [(endpoint("[fd05::12]:80"), nat(2_147_483_647))]),
        ),
        (
            key(Protocol::Udp, "[fd05::100]:53"),
            service("sed", [(endpoint("[fd05::13]:53"), direct(1))]),
        ),
        (
            ServiceKey::Mark(mark(7), Family::V4),
            service("ovf", [(endpoint("10.5.0.12:0"), direct(5))]),
        ),
        (ServiceKey::Mark(mark(8), Family::V6), marked),
    ])
}

/// The sorted output of `ipvsadm -Sn` for [`sample_table`].
const SAVED_RULES: &str = "\
-A --sctp-service 10.5.0.100:9899 -s lc
-A -f 7 -s ovf
-A -f 8 -6 -s sh -p 60 -M 64 -b sh-port
-A -t 10.5.0.100:0 -s wlc -p 360 -M 255.255.255.0
-A -t 10.5.0.100:443 -s mh -b mh-fallback,mh-port
-A -t 10.5.0.100:80 -s wrr
-A -t [fd05::100]:80 -s fo
-A -u 10.5.0.100:5060 -s rr -p 30 --pe sip -o
-A -u [fd05::100]:53 -s sed
-a -f 7 -r 10.5.0.12:0 -g -w 5
-a -f 8 -6 -r [fd05::12]:0 -g -w 2
-a -t 10.5.0.100:0 -r 10.5.0.12:0 -m -w 1
-a -t 10.5.0.100:443 -r 10.5.0.12:443 -g -w 1
-a -t 10.5.0.100:80 -r 10.5.0.12:8080 -m -w 3
-a -t 10.5.0.100:80 -r 10.5.0.13:8080 -m -w 0
-a -t 10.5.0.100:80 -r 10.5.0.14:80 -i -w 1 --tun-type ipip
-a -t 10.5.0.100:80 -r 10.5.0.15:80 -i -w 1 --tun-type gue --tun-port 6080 --tun-nocsum
-a -t 10.5.0.100:80 -r 10.5.0.16:80 -i -w 1 --tun-type gue --tun-port 6081 --tun-csum
-a -t 10.5.0.100:80 -r 10.5.0.17:80 -i -w 1 --tun-type gue --tun-port 6082 --tun-remcsum
-a -t 10.5.0.100:80 -r 10.5.0.18:80 -i -w 1 --tun-type gre --tun-nocsum
-a -t 10.5.0.100:80 -r 10.5.0.19:80 -i -w 1 --tun-type gre --tun-csum
-a -t 10.5.0.100:80 -r [fd05::20]:80 -i -w 1 --tun-type ipip
-a -t [fd05::100]:80 -r [fd05::12]:80 -m -w 2147483647
-a -u 10.5.0.100:5060 -r 10.5.0.12:5060 -m -w 1
-a -u [fd05::100]:53 -r [fd05::13]:53 -g -w 1
";

/// The sorted output of `ipvsadm -Ln` for [`sample_table`], and two lines of `--thresholds`.
const LISTING: &str = "\
\x20 -> 10.5.0.12:0                  Masq    1      0          0
\x20 -> 10.5.0.12:0                  Route   5      0          0
\x20 -> 10.5.0.12:443                Route   1      0          0
\x20 -> 10.5.0.12:5060               Masq    1      0          0
\x20 -> 10.5.0.12:8080               100        10         0          0
\x20 -> 10.5.0.12:8080               Masq    3      0          0
\x20 -> 10.5.0.13:8080               0          0          0          0
\x20 -> 10.5.0.13:8080               Masq    0      0          0
\x20 -> 10.5.0.14:80                 Tunnel  1      0          0
\x20 -> 10.5.0.15:80                 Tunnel  1      0          0
\x20 -> 10.5.0.16:80                 Tunnel  1      0          0
\x20 -> 10.5.0.17:80                 Tunnel  1      0          0
\x20 -> 10.5.0.18:80                 Tunnel  1      0          0
\x20 -> 10.5.0.19:80                 Tunnel  1      0          0
\x20 -> RemoteAddress:Port           Forward Weight ActiveConn InActConn
\x20 -> [fd05::12]:0                 Route   2      0          0
\x20 -> [fd05::12]:80                Masq    2147483647 0          0
\x20 -> [fd05::13]:53                Route   1      0          0
\x20 -> [fd05::20]:80                Tunnel  1      0          0
FWM  7 ovf
FWM  8 IPv6 sh (sh-port) persistent 60 mask 64
IP Virtual Server version 1.2.1 (size=4096)
Prot LocalAddress:Port Scheduler Flags
SCTP 10.5.0.100:9899 lc
TCP  10.5.0.100:0 wlc persistent 360 mask 255.255.255.0
TCP  10.5.0.100:443 mh (mh-fallback,mh-port)
TCP  10.5.0.100:80 wrr
TCP  [fd05::100]:80 fo
UDP  10.5.0.100:5060 rr persistent 30 pe sip ops
UDP  [fd05::100]:53 sed
";

pub fn written_table_matches_ipvsadm_output(dir: &Path) -> Result<()> {
    let (host, mut ipvs) = host_with_routes(dir)?;
    write_table(&mut ipvs, &sample_table())?;
    let saved = saved_rules(&host)?;
    ensure!(saved == SAVED_RULES, "ipvsadm -Sn printed\n{saved}");
    let listed = sort_lines(&host.bash("ipvsadm -Ln; ipvsadm -Ln --thresholds | grep 8080")?);
    ensure!(listed == LISTING, "ipvsadm -Ln printed\n{listed}");
    Ok(())
}

pub fn table_restored_by_ipvsadm_reads_back_equal(dir: &Path) -> Result<()> {
    let (host, mut ipvs) = host_with_routes(dir)?;
    let mut expected = sample_table();
    write_table(&mut ipvs, &expected)?;
    host.bash("ipvsadm -Sn >/run/saved; ipvsadm -C")?;
    ensure!(
        ipvs.table(&default_scope())?.is_empty(),
        "ipvsadm -C left services behind"
    );
    host.bash("ipvsadm -R </run/saved")?;
    // ipvsadm saves no thresholds.
    let servers = expected
        .values_mut()
        .flat_map(|service| service.servers_mut().values_mut());
    servers.for_each(|server| (server.upper_threshold, server.lower_threshold) = (0, 0));
    ensure!(
        diff(&ipvs.table(&default_scope())?, &expected).is_empty(),
        "ipvsadm restored a different table"
    );
    Ok(())
}

pub fn updates_keep_foreign_services(dir: &Path) -> Result<()> {
    let (host, mut ipvs) = host_with_routes(dir)?;
    host.bash("ipvsadm -A -t 10.5.0.99:80 -s rr; ipvsadm -a -t 10.5.0.99:80 -r 10.5.0.12:80 -m")?;
    write_table(&mut ipvs, &sample_table())?;
    // Change every setting, weight and forwarding method, and add and remove entries.
    let mut changed = sample_table();
    let removed = key(Protocol::Tcp, "10.5.0.100:443");
    changed
        .remove(&removed)
        .context("the sample table lacks the service")?;
    changed.insert(key(Protocol::Udp, "10.5.0.100:443"), service("twos", []));
    for service in changed.values_mut() {
        service.settings.scheduler = "lblcr".to_owned();
        service.settings.persistence = None;
        service.settings.one_packet = false;
        service.settings.flags = hamesh_model::ipvs::SchedulerFlags {
            first: false,
            second: false,
            third: true,
        };
        service.servers_mut().pop_first();
        for server in service.servers_mut().values_mut() {
            server.weight = 77;
            server.forwarding = Forwarding::Tunnel(Tunnel::Gue {
                port: 9,
                checksum: Checksum::Full,
            });
        }
    }
    // A service for every port must be persistent.
    let all_ports = key(Protocol::Tcp, "10.5.0.100:0");
    changed
        .remove(&all_ports)
        .context("the sample table lacks the service")?;
    write_table(&mut ipvs, &changed)?;
    write_table(&mut ipvs, &sample_table())?;
    write_table(&mut ipvs, &Table::new())?;
    let left = host.bash("ipvsadm -Sn")?;
    ensure!(
        left.lines().count() == 2 && left.contains("-A -t 10.5.0.99:80"),
        "expected only the foreign service: {left}"
    );
    Ok(())
}

pub fn rejected_change_is_reported_and_others_apply(dir: &Path) -> Result<()> {
    let (_host, mut ipvs) = host_with_routes(dir)?;
    let (first, second) = (
        key(Protocol::Tcp, "10.5.0.100:1"),
        key(Protocol::Tcp, "10.5.0.100:2"),
    );
    let server = RealServer::new(Forwarding::Nat, 1);
    let changes = [
        Change::AddServer(first, endpoint("10.5.0.12:1"), server),
        Change::AddService(first, Settings::new("unknown")),
        Change::AddService(second, Settings::new("rr")),
        Change::AddServer(second, endpoint("224.0.0.1:1"), server),
        Change::AddService(second, Settings::new("rr")),
    ];
    let errors = ipvs.apply(&changes);
    ensure!(errors.len() == 4, "expected four errors: {errors:?}");
    for (change, error) in [&changes[0], &changes[1], &changes[3], &changes[4]]
        .into_iter()
        .zip(&errors)
    {
        ensure!(
            error.to_string().starts_with(&change.to_string()),
            "the error for `{change}` is `{error}`"
        );
    }
    let table = ipvs.table(&default_scope())?;
    ensure!(
        table.keys().eq([&second]),
        "expected only the valid service: {table:?}"
    );
    Ok(())
}

pub fn timeouts_and_sync_daemons_read_back_equal(dir: &Path) -> Result<()> {
    let (host, mut ipvs) = host_with_routes(dir)?;
    let seconds = Duration::from_secs;
    let timeouts = IpvsTimeouts {
        tcp: seconds(800),
        tcp_fin: seconds(60),
        udp: seconds(200),
    };
    ipvs.set_timeouts(timeouts)?;
    ensure!(
        ipvs.timeouts()? == timeouts,
        "the timeouts are {:?}",
        ipvs.timeouts()?
    );
    let output = host.bash("ipvsadm -Ln --timeout")?;
    ensure!(output.contains("800 60 200"), "ipvsadm printed {output}");
    let with_defaults = |role, id| SyncDaemon {
        // The kernel's defaults: the UDP payload of one Ethernet frame, and the values in
        // ipvsadm(8).
        maxlen: Some(1472),
        group: Some([224, 0, 0, 81].into()),
        port: Some(8848),
        ttl: Some(1),
        ..sync_daemon(role, id)
    };
    ipvs.start_sync(&sync_daemon(SyncRole::Master, 51))?;
    ipvs.start_sync(&sync_daemon(SyncRole::Backup, 52))?;
    let both = [
        with_defaults(SyncRole::Master, 51),
        with_defaults(SyncRole::Backup, 52),
    ];
    ensure!(
        ipvs.sync_daemons()? == both,
        "running: {:?}",
        ipvs.sync_daemons()?
    );
    let output = host.bash("ipvsadm -Ln --daemon")?;
    ensure!(
        output.contains("master sync daemon (mcast=eth0, syncid=51"),
        "ipvsadm printed {output}"
    );
    ipvs.stop_sync(SyncRole::Master)?;
    ensure!(
        ipvs.sync_daemons()? == both[1..],
        "running: {:?}",
        ipvs.sync_daemons()?
    );
    ipvs.stop_sync(SyncRole::Backup)?;
    ipvs.stop_sync(SyncRole::Backup)
        .context("stopping a daemon that is not running")?;
    Ok(())
}

fn sort_lines(text: &str) -> String {
    let mut lines: Vec<&str> = text.lines().map(str::trim_end).collect();
    lines.sort_unstable();
    lines.iter().map(|line| format!("{line}\n")).collect()
}
