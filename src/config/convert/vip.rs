//! VIP groups, and those that move together.

use super::{key, quoted, seconds};
use crate::config::track::{ARGUMENTS, UpDownDelays, TrackProcess, Track, TrackTarget};
use crate::config::{SyncGroup, InstanceConfig};
use crate::config::{address, notify};
use crate::vrrp::checksum::ChecksumMode;
use crate::vrrp::unicast::{Peer, Unicast};
use crate::vrrp::{Auth, LegacyPeers, Version};
use hamesh_raft::command::Family;
use std::net::IpAddr;

pub(super) fn show_group(name: &str, group: &InstanceConfig, node: &str) -> String {
    // Every field, so that a new one is not forgotten here.
    let InstanceConfig {
        interface,
        family,
        vrid,
        version,
        interval,
        addresses,
        excluded,
        address_options: placings,
        priority,
        accept,
        nopreempt,
        auth,
        hmac,
        checksum,
        legacy_peers,
        // keepalived does not know it.
        localnode: _,
        source,
        track_src_ip: needs_source,
        unicast,
        multicast,
        timing,
        garp_group: pace,
        track,
        notify: told,
        virtual_mac,
        vmac_xmit_base: plain_adverts,
        track_primary: needs_interface,
        routing,
        sync_group: _,
        unfenced_after: _,
    } = group;
    let list = |addresses: &[(IpAddr, u8)]| {
        let text = |(ip, length): &(IpAddr, u8)| {
            let placing = placings.get(ip).cloned().unwrap_or_default();
            quoted(address::show(*ip, *length, placing.attributes.peer, &placing.to_string()))
        };
        let texts: Vec<_> = addresses.iter().map(text).collect();
        texts.join(", ")
    };
    let mut text = format!("\n[vip.{}]\ninterface = {}\nvrid = {vrid}\n", key(name), quoted(interface));
    let mut line = |line: String| text += &(line + "\n");
    line(format!("version = {}", version.number()));
    line(format!("advertisement_interval = {}", seconds(*interval)));
    line(format!("addresses = [{}]", list(&addresses.iter().map(|net| (net.addr(), net.prefix_len())).collect::<Vec<_>>())));
    if !excluded.is_empty() {
        line(format!("excluded_addresses = [{}]", list(&excluded.iter().map(|net| (net.addr(), net.prefix_len())).collect::<Vec<_>>())));
    }
    if let Some(priority) = priority {
        line(format!("priority = {{ {} = {priority} }}", key(node)));
    }
    if !accept {
        line("accept = false".to_owned());
    }
    if *nopreempt {
        line("nopreempt = true".to_owned());
    }
    if (*checksum, *version, *family) == (ChecksumMode::Plain, Version::V3, Family::V4) {
        line("checksum = \"plain\"".to_owned());
    }
    if let Some(device) = virtual_mac {
        line(format!("virtual_mac = {}", quoted(device)));
    }
    if *plain_adverts {
        line("vmac_xmit_base = true".to_owned());
    }
    if !needs_interface {
        line("track_primary = false".to_owned());
    }
    notify::show_group(told, |text| quoted(text)).into_iter().for_each(&mut line);
    if let LegacyPeers::Only(peers) = legacy_peers {
        line(format!("legacy_peers = [{}]", peers.iter().map(quoted).collect::<Vec<_>>().join(", ")));
    }
    if let Some(source) = source {
        line(format!("source = {{ {} = {} }}", key(node), quoted(source)));
    }
    if !needs_source {
        line("track_src_ip = false".to_owned());
    }
    if let Some(unicast) = unicast {
        line(format!("unicast = {}", show_unicast(unicast)));
    }
    if let Some(group) = multicast {
        line(format!("multicast = {}", quoted(group)));
    }
    crate::config::timing::show(timing, seconds).into_iter().for_each(&mut line);
    if let Some(pace) = pace {
        line(format!("garp_group = {}", quoted(pace)));
    }
    crate::config::route::show(routing, quoted).into_iter().for_each(&mut line);
    if !track.is_empty() {
        line(format!("track = [{}]", track.iter().map(show_track).collect::<Vec<_>>().join(", ")));
    }
    if let Some(hmac) = hmac {
        line(crate::config::hmac::show(name, hmac, quoted));
    }
    match auth {
        Auth::None => {}
        Auth::Pass(_) | Auth::Ah(_) => {
            let kind = if matches!(auth, Auth::Ah(_)) { "ah_file" } else { "pass_file" };
            let file = quoted(format!("{name}.pass"));
            line(format!("authentication = {{ {kind} = {file} }}   # write its auth_pass to this file, mode 0600"));
        }
    }
    text
}

/// What it tracks is written with each of its groups.
pub(super) fn show_sync(name: &str, SyncGroup { instances: vips, notify: told }: &SyncGroup) -> String {
    let vips: Vec<_> = vips.iter().map(quoted).collect();
    let mut text = format!("\n[sync.{}]\nvips = [{}]\n", key(name), vips.join(", "));
    text.extend(notify::show_group(told, |text| quoted(text)).map(|line| line + "\n"));
    text
}

fn show_unicast(Unicast { peers, check_source, ttl }: &Unicast) -> String {
    let peers = peers.iter().map(|Peer { address, min_ttl, max_ttl }| {
        format!("{{ address = {}, min_ttl = {min_ttl}, max_ttl = {max_ttl} }}", quoted(address))
    });
    format!("{{ peers = [{}], check_source = {check_source}, ttl = {ttl} }}", peers.collect::<Vec<_>>().join(", "))
}

fn show_track(Track { target: what, weight, reverse }: &Track) -> String {
    let what = match what {
        TrackTarget::Interface(name) => format!("interface = {}", quoted(name)),
        TrackTarget::Script(name) => format!("script = {}", quoted(name)),
        TrackTarget::File(path) => format!("file = {}", quoted(path.display())),
        TrackTarget::Bfd(name) => format!("bfd = {}", quoted(name)),
        TrackTarget::Process(process) => show_process(process),
    };
    format!("{{ {what}, weight = {weight}, reverse = {reverse} }}")
}

fn show_process(process: &TrackProcess) -> String {
    let TrackProcess { command, arguments, min_count: least, max_count: most, delays: UpDownDelays { down, up } } = process;
    let command: Vec<_> = command.iter().map(quoted).collect();
    let arguments = ARGUMENTS.iter().find(|(_, these)| these == arguments).map_or("any", |(word, _)| word);
    let most = most.map(|most| format!(", max_count = {most}")).unwrap_or_default();
    format!(
        "process = [{}], arguments = {}, min_count = {least}{most}, down_delay = {}, up_delay = {}",
        command.join(", "),
        quoted(arguments),
        seconds(*down),
        seconds(*up)
    )
}
