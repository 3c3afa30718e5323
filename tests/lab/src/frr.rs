//! Runs FRR's vrrpd on a host.
//!
//! FRR expects an existing macvlan that has the virtual MAC and the VIP. It sets `protodown` on it while in BACKUP.

use super::host::{Host, Process};
use super::variant::VrrpVariant;
use super::wait::TIMEOUT;
use super::{ADVERT_SECONDS, LAN_NIC, VRID};
use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::unistd::User;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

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
    /// Starts FRR with one virtual router for the VIP. FRR supports neither authentication nor unicast.
    ///
    /// # Errors
    /// FRR cannot be started, or the kernel does not support `protodown` on a macvlan.
    pub fn start(host: &Host, variant: VrrpVariant, priority: u8) -> Result<Self> {
        create_macvlan(host, variant)?;
        let user = User::from_name(USER)?.with_context(|| format!("user {USER} does not exist"))?;
        let run = host.dir().join("run/frr");
        fs::create_dir_all(&run)?;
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
        for (name, text) in [("vrrpd.conf", configuration.as_str()), ("zebra.conf", "")] {
            fs::write(run.join(name), text)?;
            chown(run.join(name), Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
        }
        chown(&run, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
        let start = |name: &str| {
            let args = ["-f", "-i", "-z", "--vty_socket", "--log"];
            let values =
                [format!("/run/frr/{name}.conf"), format!("/run/frr/{name}.pid"), "/run/frr/zserv.api".to_owned()];
            let values = values.into_iter().chain(["/run/frr".to_owned(), "stdout".to_owned()]);
            let args: Vec<OsString> =
                args.iter().zip(values).flat_map(|(arg, value)| [arg.into(), value.into()]).collect();
            host.start(name, &Path::new(PROGRAM_DIR).join(name), &args, &[])
        };
        let zebra = start("zebra")?;
        let (socket, started) = (run.join("zserv.api"), Instant::now());
        // vrrpd retries a failed connection only after 10 s. Test by connecting, as a stale socket file may exist.
        while UnixStream::connect(&socket).is_err() {
            ensure!(started.elapsed() < TIMEOUT, "zebra is not listening on {}", socket.display());
            sleep(Duration::from_millis(20));
        }
        Ok(Self { vrrpd: start("vrrpd")?, zebra })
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

/// Creates the macvlan with the VIP, unless it exists. It has no carrier until FRR becomes MASTER.
fn create_macvlan(host: &Host, variant: VrrpVariant) -> Result<()> {
    let ip = |words: &[&str]| host.output(&PathBuf::from("/sbin/ip"), words, TIMEOUT);
    let (name, family) = if variant.ipv6 { ("vrrp6", 2) } else { ("vrrp4", 1) };
    if ip(&["link", "show", name]).is_ok() {
        return Ok(());
    }
    host.netns().run(|| {
        // By default the parent interface would also answer ARP requests for the VIP.
        fs::write(format!("/proc/sys/net/ipv4/conf/{LAN_NIC}/arp_ignore"), "1").context("arp_ignore")
    })?;
    let mac = format!("00:00:5e:00:{family:02x}:{VRID:02x}");
    ip(&["link", "add", name, "link", LAN_NIC, "address", &mac, "type", "macvlan", "mode", "bridge"])?;
    ip(&["link", "set", name, "protodown", "on"])?;
    let address = format!("{}/{}", variant.vip(), variant.prefix_len());
    let nodad: &[&str] = if variant.ipv6 { &["nodad"] } else { &[] };
    ip(&[&["address", "add", &address, "dev", name], nodad].concat())?;
    ip(&["link", "set", name, "up"])?;
    Ok(())
}
