//! VIPs on interfaces that are made on another one, after hamesh has started.

use super::{Director, LEASE};
use crate::vm::stage::{ip, sh};
use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use std::thread::sleep;
use std::time::Duration;

/// An interface on the LAN: its name, its kind on the director and on the router, and the number of its nets.
type Lan = (&'static str, &'static str, &'static str, u8);

const LANS: [Lan; 3] = [
    ("vlan", "type vlan id 7", "type vlan id 7", 7),
    // What comes in there passes the rules twice, and what goes out leaves by the VRF's device first.
    ("bluevlan", "master blue type vlan id 8", "type vlan id 8", 8),
    // It has the MAC of the interface that it is made on.
    ("ipvlan", "type ipvlan mode l2", "type macvlan mode bridge", 9),
];

fn vips((_, _, _, net): Lan) -> [String; 2] {
    [format!("10.{net}.0.100"), format!("fd0{net}::100")]
}

fn cluster() -> String {
    let mut text = format!("[lease]\nttl = \"{}s\"\n", LEASE.as_secs());
    for lan in LANS {
        for (family, vip) in vips(lan).iter().enumerate() {
            text += &format!(
                "[vip.{0}{family}]\ninterface = \"{0}\"\nvrid = {1}\naddresses = [\"{vip}/{2}\"]\npriority = 100\n",
                lan.0,
                51 + family,
                [24, 64][family]
            );
        }
    }
    text + "[vip.mac]\ninterface = \"bluevlan\"\nvrid = 53\naddresses = [\"10.8.0.101/24\"]\npriority = 100\nvirtual_mac = true\n"
}

/// The VIPs that answer the router: one that asks for their MAC, or one that knows it still.
fn answering(director: &Director, macs: &[String], knows: bool) -> Result<Vec<String>> {
    let (mut neighbours, mut pings) = (String::new(), String::new());
    for (lan, mac) in LANS.into_iter().zip(macs) {
        for vip in vips(lan) {
            neighbours += &format!("neigh replace {vip} lladdr {mac} dev {} nud permanent; ", lan.0);
            if !knows {
                neighbours += &format!("neigh del {vip} dev {}; ", lan.0);
            }
            pings += &format!("busybox ping -c 1 -W 1 {vip} >/dev/null 2>&1 && echo {vip} & ");
        }
    }
    ip(&director.stage.router, &neighbours)?;
    Ok(sh(&director.stage.router, &(pings + "wait"))?.lines().map(|line| line.trim().to_owned()).collect())
}

pub fn hold_vips(_: &mut ()) -> Result<String> {
    let mut director = Director::begin("", &cluster())?;
    ip(director.host(), "link add blue type vrf table 10; link set blue up")?;
    for (name, here, there, net) in LANS {
        for (host, below, kind, own) in
            [(director.host(), "eth0", here, "1"), (&director.stage.router, "br0", there, "254")]
        {
            ip(
                host,
                &format!(
                    "link add link {below} name {name} {kind}; link set {name} up; \
                     addr add 10.{net}.0.{own}/24 dev {name}; addr add fd0{net}::{own}/64 dev {name} nodad"
                ),
            )?;
        }
    }
    let macs = LANS.iter().map(|lan| director.mac(lan.0)).collect::<Result<Vec<_>>>()?;
    let all = |d: &mut Director| {
        let [asked, known] = [answering(d, &macs, false)?, answering(d, &macs, true)?];
        ensure!(asked.len() == 2 * LANS.len() && asked.len() == known.len(), "asked for: {asked:?}, known: {known:?}");
        Ok(true)
    };
    let came = director.until("VIPs there", all)?;
    let devices = |d: &mut Director| Ok(sh(d.host(), "ip -o link show master blue")?.contains("@bluevlan:"));
    director.until("the device of a virtual MAC in the VRF", devices)?;
    director.signal(Signal::SIGSTOP)?;
    sleep(LEASE + Duration::from_secs(2));
    let open = [answering(&director, &macs, false)?, answering(&director, &macs, true)?];
    ensure!(open.iter().all(Vec::is_empty), "a frozen director answers without a lease: {open:?}");
    director.signal(Signal::SIGCONT)?;
    let back = director.until("VIPs after the freeze", all)?;
    Ok(format!(
        "VIPs on a VLAN, on one in a VRF and on an ipvlan: held {} ms after these came, {} ms after a freeze",
        came.as_millis(),
        back.as_millis()
    ))
}
