//! `use_vmac_addr`: a VIP on another LAN than the adverts has a virtual MAC there too, on a device that is shut and opened with the lease. A
//! real keepalived says the same to the hosts there.

use super::sync::{INSIDE, NIC, Stage};
use super::{ABOVE, CAPTURE, PATIENCE, end, serve};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{Cluster, cluster_toml};
use hamesh_lab::frame::Kind;
use hamesh_lab::host::local_output;
use hamesh_lab::legacy::{self, Dialect};
use hamesh_lab::scene::PRIORITIES;
use hamesh_lab::{PREFIX, VRID};
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Instant;

/// Another VIP on the LAN of the adverts.
const MORE: &str = "10.77.0.104";

pub fn has_a_virtual_mac(dir: &Path) -> Result<String> {
    let stage = Stage::set(dir)?;
    let dialect = Dialect { mac: true, ..Dialect::V3 };
    let toml = cluster_toml(dialect, &PRIORITIES)
        + &format!("excluded_addresses = [\"{INSIDE}/{PREFIX} dev vrrp1.{VRID}@{NIC}\"]\n");
    stage.lan.capture(&dir.join(CAPTURE), &[Kind::Arp])?;
    let begun = Instant::now();
    let mut cluster = Cluster::form(&stage.scene, Path::new(env!("CARGO_BIN_EXE_hamesh")), &toml, |_| {})?;
    stage.both_owned_by("lb1")?;

    // A reload changes who is preferred and what is there, takes the virtual MAC away, and gives it back.
    let [first, second, third] = PRIORITIES;
    let there = format!("vrrp1.{VRID}@{NIC}");
    let on = |dialect, priorities, more: &str| {
        cluster_toml(dialect, priorities) + &format!("excluded_addresses = [\"{INSIDE}/{PREFIX} dev {there}\"{more}]\n")
    };
    let turned = [second, first, third];
    let with_more = on(dialect, &turned, &format!(", \"{MORE}/{PREFIX}\""));
    let without_mac = on(Dialect::V3, &PRIORITIES, "");
    let device = format!("vrrp.{VRID}");
    for (text, owner, more, has_device) in
        [(&with_more, 1, true, true), (&without_mac, 0, false, false), (&toml, 0, false, true)]
    {
        serve(&mut cluster, text)?;
        stage.both_owned_by(["lb1", "lb2"][owner]).with_context(|| format!("after a reload of {text}"))?;
        let listed = stage.scene.directors[owner].host.output(Path::new("/sbin/ip"), &["addr"], PATIENCE)?;
        let is = (listed.contains(MORE), listed.contains(&format!("{device}@")));
        ensure!(is == (more, has_device), "after a reload of {text}: {listed}");
    }

    // What nobody refreshes is shut by the kernel, device and all.
    cluster.freeze(0)?;
    stage.both_owned_by("lb2").context("with lb1 frozen")?;
    cluster.thaw(0)?;
    stage.both_owned_by("lb1").context("with lb1 back")?;
    cluster.kill(0)?;
    stage.both_owned_by("lb2").context("with lb1 killed")?;
    cluster.start(0, &[])?;
    stage.both_owned_by("lb1").context("with lb1 started again")?;

    // The device goes with the interface below, and is made anew on the one that comes.
    let host = &stage.scene.directors[0].host;
    host.set_up(NIC, false)?;
    stage.both_owned_by("lb2").context("with the other interface of lb1 down")?;
    host.set_up(NIC, true)?;
    host.address(NIC, Ipv4Addr::new(10, 79, 0, 11), PREFIX).ok();
    stage.both_owned_by("lb1").context("with that interface back")?;
    let device = format!("vrrp1.{VRID}");
    host.output(Path::new("/sbin/ip"), &["link", "del", &device], PATIENCE)?;
    stage.both_owned_by("lb1").context("after somebody has removed the device")?;

    let more =
        format!("    use_vmac_addr\n    virtual_ipaddress_excluded {{\n        {INSIDE}/{PREFIX} dev {NIC}\n    }}\n");
    legacy::write(&stage.scene.legacy, dialect, ABOVE, "1", ("", &more))?;
    let strong = legacy::run(&stage.scene.legacy, &legacy::keepalived().context("keepalived is not installed")?)?;
    stage.both_owned_by("legacy").context("with a stronger keepalived")?;
    end(strong)?;
    stage.both_owned_by("lb1").context("with the stronger keepalived stopped")?;

    let two = stage.inside.two_owners(begun, Instant::now(), |host| host.starts_with("lb"));
    ensure!(two.is_zero(), "two directors owned the VIP on the second LAN for {two:?}");
    stage.lan.captured()?;
    let file = dir.join(CAPTURE).display().to_string();
    let said = |more: &str| -> Result<usize> {
        let filter = format!("arp.src.proto_ipv4 == {INSIDE}{more}");
        let args = ["-n", "-r", &file, "-Y", &filter];
        let (status, said, error) = local_output(Path::new("tshark"), &args, PATIENCE * 3)?;
        ensure!(status.success(), "tshark: {error}");
        Ok(said.lines().count())
    };
    let (all, other) = (said("")?, said(&format!(" && arp.src.hw_mac != 00:00:5e:00:01:{VRID:02x}"))?);
    ensure!(all > 100 && other == 0, "{other} of {all} answers and announcements name another MAC");
    Ok(format!("{all} answers and announcements on the second LAN, all of the virtual MAC, never from two directors"))
}
