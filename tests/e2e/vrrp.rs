//! VRRP variants, assertions on advertisements and ownership, and control of keepalived.

use anyhow::{Context, Result, ensure};
use hamesh_lab::host::{Host, Process, find_program};
use hamesh_lab::keepalived;
use hamesh_lab::observer::Observer;
use hamesh_lab::topology::router_addresses;
use hamesh_lab::variant::{Auth, VrrpVariant};
use hamesh_lab::wait::{TIMEOUT, wait_for, wait_until};
use nix::sys::signal::Signal;
use std::fs;
use std::net::IpAddr;
use std::time::{Duration, Instant};

pub const V3: VrrpVariant = VrrpVariant::V3;
pub const V3_IPV6: VrrpVariant = VrrpVariant { ipv6: true, ..V3 };
pub const V3_VMAC: VrrpVariant = VrrpVariant { vmac: true, ..V3 };
pub const V3_IPV6_VMAC: VrrpVariant = VrrpVariant {
    vmac: true,
    ..V3_IPV6
};
pub const V3_UNICAST: VrrpVariant = VrrpVariant {
    unicast: true,
    ..V3
};
pub const V2: VrrpVariant = VrrpVariant::V2;
pub const V2_PASSWORD: VrrpVariant = VrrpVariant {
    auth: Auth::Pass,
    ..V2
};
pub const V2_AH: VrrpVariant = VrrpVariant {
    auth: Auth::Ah,
    ..V2
};

/// The advertisement interval of `cluster_toml` and FRR, and the shortest that VRRPv2 allows.
pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(hamesh_lab::ADVERT_SECONDS as u64);
/// With this interval VRRP tolerates a scheduling delay of 0.8 s.
pub const SHORT_INTERVAL: Duration = Duration::from_millis(400);

/// This many advertisements span more than Active_Down_Interval (RFC 9568 section 6.1). A BACKUP
/// that rejected them would become MASTER before the last one.
pub const TAKEOVER_ADVERTS: usize = 5;

/// The shortest advertisement interval that tests use with `variant`.
pub fn shortest_interval(variant: VrrpVariant) -> Duration {
    if variant.version == 2 {
        DEFAULT_INTERVAL
    } else {
        SHORT_INTERVAL
    }
}

/// The variant as part of a test name, for example `v3_ipv6_vmac_unicast`.
pub fn variant_name(variant: VrrpVariant) -> String {
    let suffixes = [
        (variant.ipv6, "_ipv6"),
        (variant.auth == Auth::Pass, "_password"),
        (variant.auth == Auth::Ah, "_ah"),
        (variant.vmac, "_vmac"),
        (variant.unicast, "_unicast"),
    ];
    let suffixes: String = suffixes
        .into_iter()
        .filter_map(|(applies, suffix)| applies.then_some(suffix))
        .collect();
    format!("v{}{suffixes}", variant.version)
}

/// The value of keepalived's `advert_int`.
pub fn advert_int(interval: Duration) -> String {
    interval.as_secs_f64().to_string()
}

/// Counts the periodic advertisements of `host` since `from`. Copies for several unicast peers or
/// address lists count once, and priority 0 does not count.
pub fn count_adverts(observer: &Observer, host: &str, from: Instant) -> usize {
    let mut adverts = observer.adverts(from, Instant::now());
    adverts.retain(|advert| advert.host == host && advert.header.priority > 0);
    adverts.dedup_by(|later, earlier| later.at - earlier.at < SHORT_INTERVAL / 2);
    adverts.len()
}

/// Waits until `host` has sent `count` more advertisements.
pub fn wait_adverts(observer: &Observer, host: &str, count: usize) -> Result<()> {
    let from = Instant::now();
    wait_for(&format!("{count} advertisements from {host}"), || {
        let seen = count_adverts(observer, host, from);
        ensure!(
            seen >= count,
            "saw {seen}; the owners are {:?}",
            observer.owners()
        );
        Ok(())
    })
}

/// Fails unless `host` has been the only owner of the VIP since `from`, without an outage.
pub fn ensure_owned_since(observer: &Observer, host: &str, from: Instant) -> Result<()> {
    let hosts = observer.hosts();
    let spans = observer.spans(from, Instant::now());
    let history: Vec<_> = spans
        .iter()
        .map(|span| (&hosts[span.host], span.from - from..span.to - from))
        .collect();
    ensure!(
        observer.owned_since(host, from),
        "{host} was not the only owner throughout: {history:?}"
    );
    Ok(())
}

pub fn is_director(host: &str) -> bool {
    host.starts_with("lb")
}

/// Fails if two directors have owned the VIP at the same time since `from`.
pub fn ensure_no_director_overlap(observer: &Observer, from: Instant) -> Result<()> {
    let overlap = observer.overlap(from, Instant::now(), is_director);
    ensure!(
        overlap.is_zero(),
        "two directors owned the VIP for {overlap:?}"
    );
    Ok(())
}

/// Runs an installed program on `host` and returns its output.
pub fn run_on(host: &Host, program: &str, args: &[&str]) -> Result<String> {
    host.output(
        &find_program(program).with_context(|| format!("{program} is not installed"))?,
        args,
        TIMEOUT,
    )
}

/// Runs `action`, then waits until `daemon` on `host` logs `phrase` once more.
pub fn wait_logged<T>(
    host: &Host,
    daemon: &str,
    phrase: &str,
    action: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let log = host.dir().join(format!("{daemon}.log"));
    let occurrences = || {
        fs::read_to_string(&log)
            .unwrap_or_default()
            .matches(phrase)
            .count()
    };
    let before = occurrences();
    let value = action()?;
    wait_until(
        &format!("{daemon} on {} to log `{phrase}`", host.name()),
        || occurrences() > before,
    )?;
    Ok(value)
}

/// Starts keepalived with the host's `keepalived.conf`, and waits until it enters its first VRRP
/// state.
pub fn start_keepalived(host: &Host) -> Result<Process> {
    let program = keepalived::program()?;
    wait_logged(host, "keepalived", "Entering ", || {
        keepalived::run_vrrp_only(host, &program)
    })
}

/// Sends SIGTERM and waits for the exit.
pub fn stop_keepalived(mut keepalived: Process) -> Result<()> {
    keepalived.signal(Signal::SIGTERM)?;
    keepalived
        .wait(TIMEOUT)?
        .context("keepalived did not exit after SIGTERM")?;
    Ok(())
}

/// The options of a keepalived instance that advertises from `source` to every other director by
/// unicast.
pub fn unicast_options(source: IpAddr) -> String {
    let directors = router_addresses(source.is_ipv6()).directors;
    let peers: String = directors
        .iter()
        .filter(|peer| **peer != source)
        .map(|peer| format!("{peer}\n"))
        .collect();
    format!("unicast_src_ip {source}\nunicast_peer {{\n{peers}}}\n")
}
