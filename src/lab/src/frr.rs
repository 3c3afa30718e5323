//! Runs FRR on a host, as a VRRP peer or as a BGP router.
//!
//! vrrpd expects an existing macvlan that has the virtual MAC and the VIP. It sets `protodown` on
//! it while in BACKUP.

use super::host::{Host, Process};
use super::variant::VrrpVariant;
use super::wait::{TIMEOUT, wait_until};
use super::{ADVERT_SECONDS, LAN_NIC, VRID};
use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use nix::unistd::User;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

/// The location of the FRR daemons on Debian.
const PROGRAM_DIR: &str = "/usr/lib/frr";
const USER: &str = "frr";

/// A running vrrpd, and the zebra daemon through which it configures the kernel.
#[derive(Debug)]
pub struct Frr {
    vrrpd: Process,
    #[expect(dead_code, reason = "held for its drop, after vrrpd's")]
    zebra: Process,
}

impl Frr {
    /// Starts FRR with one virtual router for the VIP. FRR supports neither authentication nor
    /// unicast.
    ///
    /// # Errors
    /// FRR cannot be started, or the kernel does not support `protodown` on a macvlan.
    pub fn start(host: &Host, variant: VrrpVariant, priority: u8) -> Result<Self> {
        create_macvlan(host, variant)?;
        let family = if variant.ipv6 { "ipv6" } else { "ip" };
        let configuration = format!(
            "interface {LAN_NIC}
 vrrp {VRID} version {}
 vrrp {VRID} priority {priority}
 vrrp {VRID} advertisement-interval {}
 vrrp {VRID} {family} {}
",
            variant.version,
            u32::from(ADVERT_SECONDS) * 1000,
            variant.vip()
        );
        let zebra = start_daemon(host, "zebra", "")?;
        Ok(Self {
            vrrpd: start_daemon(host, "vrrpd", &configuration)?,
            zebra,
        })
    }

    /// Sends SIGTERM, which makes vrrpd release the VIP, and waits for it to exit.
    ///
    /// # Errors
    /// vrrpd does not exit within [`TIMEOUT`].
    pub fn stop(mut self) -> Result<()> {
        self.vrrpd.signal(Signal::SIGTERM)?;
        self.vrrpd.wait(TIMEOUT)?.context("vrrpd did not exit")?;
        Ok(())
    }
}

/// Starts zebra, bfdd and bgpd, and loads `configuration`, which is the text of an integrated
/// `frr.conf`.
///
/// # Errors
/// A daemon cannot be started, or rejects a line.
pub fn start_bgp(host: &Host, configuration: &str) -> Result<Vec<Process>> {
    let daemons = ["zebra", "bfdd", "bgpd"]
        .into_iter()
        .map(|name| start_daemon(host, name, ""));
    let daemons = daemons.collect::<Result<_>>()?;
    fs::write(host.dir().join("run/frr/frr.conf"), configuration)?;
    host.bash("vtysh --inputfile /run/frr/frr.conf")?;
    Ok(daemons)
}

/// Starts one daemon with its own configuration file, and waits until it accepts connections. Start
/// zebra first, because the other daemons retry a failed connection to it only after 10 s.
fn start_daemon(host: &Host, name: &str, configuration: &str) -> Result<Process> {
    let user = User::from_name(USER)?.with_context(|| format!("user {USER} does not exist"))?;
    let run = host.dir().join("run/frr");
    let file = run.join(format!("{name}.conf"));
    fs::create_dir_all(&run)?;
    fs::write(&file, configuration)?;
    for path in [&run, &file] {
        chown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
    }
    let args = format!("-f /run/frr/{name}.conf --log stdout");
    let args: Vec<OsString> = args.split(' ').map(OsString::from).collect();
    let process = host.start(name, &Path::new(PROGRAM_DIR).join(name), &args, &[])?;
    let sockets = [format!("{name}.vty"), "zserv.api".to_owned()];
    // Test by connecting, as a stale socket file may exist.
    wait_until(&format!("{name} to listen on {}", host.name()), || {
        sockets
            .iter()
            .all(|socket| UnixStream::connect(run.join(socket)).is_ok())
    })?;
    Ok(process)
}

/// Creates the macvlan with the VIP, unless it exists. It has no carrier until FRR becomes MASTER.
fn create_macvlan(host: &Host, variant: VrrpVariant) -> Result<()> {
    let ip = |words: &[&str]| host.output(&PathBuf::from("/sbin/ip"), words, TIMEOUT);
    let (name, family) = if variant.ipv6 {
        ("vrrp6", 2)
    } else {
        ("vrrp4", 1)
    };
    if ip(&["link", "show", name]).is_ok() {
        return Ok(());
    }
    host.netns().run(|| {
        // By default the parent interface would also answer ARP requests for the VIP.
        fs::write(format!("/proc/sys/net/ipv4/conf/{LAN_NIC}/arp_ignore"), "1")
            .context("arp_ignore")
    })?;
    let mac = format!("00:00:5e:00:{family:02x}:{VRID:02x}");
    ip(&[
        "link", "add", name, "link", LAN_NIC, "address", &mac, "type", "macvlan", "mode", "bridge",
    ])?;
    ip(&["link", "set", name, "protodown", "on"])?;
    let address = format!("{}/{}", variant.vip(), variant.prefix_len());
    let nodad: &[&str] = if variant.ipv6 { &["nodad"] } else { &[] };
    ip(&[&["address", "add", &address, "dev", name], nodad].concat())?;
    ip(&["link", "set", name, "up"])?;
    Ok(())
}
