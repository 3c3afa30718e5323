//! keepalived's three dumps, reduced to the fields that its Prometheus exporters read.
//!
//! Those are mehdy/keepalived-exporter and gen2brain/keepalived_exporter. The first recognises the
//! lines of the text files by their indentation.

use hamesh_admin::api::routes::{RouterAddress, RouterEntry, RouterList, RouterState};
use hamesh_model::text::single_line;
use hamesh_vrrp::statistics::Counter;
use serde::Serialize;
use std::collections::BTreeMap;

/// The lines of an instance in the statistics file. Those without a counter are headings.
const STATISTICS_LINES: [(&str, Option<Counter>); 18] = [
    ("  Advertisements:", None),
    ("    Received:", Some(Counter::AdvertRcvd)),
    ("    Sent:", Some(Counter::AdvertSent)),
    ("  Became master:", Some(Counter::BecomeMaster)),
    ("  Released master:", Some(Counter::ReleaseMaster)),
    ("  Packet Errors:", None),
    ("    Length:", Some(Counter::PacketLenErr)),
    ("    TTL:", Some(Counter::IpTtlErr)),
    ("    Invalid Type:", Some(Counter::InvalidTypeRcvd)),
    (
        "    Advertisement Interval:",
        Some(Counter::AdvertIntervalErr),
    ),
    ("    Address List:", Some(Counter::AddrListErr)),
    ("  Authentication Errors:", None),
    ("    Invalid Type:", Some(Counter::InvalidAuthtype)),
    ("    Type Mismatch:", Some(Counter::AuthtypeMismatch)),
    ("    Failure:", Some(Counter::AuthFailure)),
    ("  Priority Zero:", None),
    ("    Received:", Some(Counter::PriZeroRcvd)),
    ("    Sent:", Some(Counter::PriZeroSent)),
];

/// Formats `keepalived.data`.
pub fn format_data(routers: &RouterList) -> String {
    let mut lines = vec!["------< VRRP Topology >------".to_owned()];
    for instance in &routers.instances {
        lines.extend(instance_lines(instance));
    }

    if !routers.scripts.is_empty() {
        lines.push("------< VRRP Scripts >------".to_owned());
    }
    for script in &routers.scripts {
        let status = if script.is_up { "GOOD" } else { "BAD" };
        let state = if script.is_running { "running" } else { "idle" };
        lines.extend([
            format!(" VRRP Script = {}", single_line(&script.name)),
            format!("   Status = {status}"),
            format!("   State = {state}"),
        ]);
    }

    lines.join("\n") + "\n"
}

/// The wanted state equals the state, so that a search for MASTER finds nothing on a node that waits
/// for its lease.
fn instance_lines(instance: &RouterEntry) -> Vec<String> {
    let mut interface = instance.interface.clone();
    if let Some(parent) = &instance.parent {
        interface += &format!(", vmac on {parent}");
        if instance.vmac_xmit_base {
            interface += ", xmit base i/f";
        }
    }

    let mut lines = vec![
        format!(" VRRP Instance = {}", single_line(&instance.name)),
        format!("   State = {}", instance.state),
        format!("   Wantstate = {}", instance.state),
        format!("   Interface = {}", single_line(&interface)),
        format!("   Gratuitous ARP delay = {}", instance.garp_delay_secs),
        format!("   Virtual Router ID = {}", instance.vrid),
    ];

    let AddressLists { vips, evips } = AddressLists::of(instance);
    let headings = [
        format!("   Virtual IP ({}):", vips.len()),
        "   Virtual IP Excluded :".to_owned(),
    ];
    for (heading, addresses) in headings.into_iter().zip([vips, evips]) {
        if !addresses.is_empty() {
            lines.push(heading);
            lines.extend(addresses.iter().map(|address| format!("     {address}")));
        }
    }

    lines
}

/// Formats `keepalived.stats`.
pub fn format_statistics(routers: &RouterList) -> String {
    let mut text = String::new();
    for instance in &routers.instances {
        text += &format!("VRRP Instance: {}\n", single_line(&instance.name));

        for (label, counter) in STATISTICS_LINES {
            text += &match counter {
                Some(counter) => format!("{label} {}\n", instance.statistics.get(counter)),
                None => format!("{label}\n"),
            };
        }
    }
    text
}

/// Formats `keepalived.json`. `is_wrapped` selects the layout of `json_version 2`.
pub fn format_json(routers: &RouterList, is_wrapped: bool) -> serde_json::Result<String> {
    let instances: Vec<_> = routers.instances.iter().map(JsonInstance::of).collect();
    if is_wrapped {
        serde_json::to_string(&BTreeMap::from([("vrrp", instances)]))
    } else {
        serde_json::to_string(&instances)
    }
}

#[derive(Serialize)]
struct JsonInstance<'a> {
    data: JsonData<'a>,
    stats: BTreeMap<Counter, u64>,
}

#[derive(Serialize)]
struct JsonData<'a> {
    iname: &'a str,
    ifp_ifname: &'a str,
    /// In seconds since the Unix epoch.
    last_transition: f64,
    garp_delay: u64,
    vrid: u8,
    state: u8,
    wantstate: u8,
    #[serde(flatten)]
    addresses: AddressLists,
}

impl<'a> JsonInstance<'a> {
    fn of(instance: &'a RouterEntry) -> Self {
        let data = JsonData {
            iname: &instance.name,
            ifp_ifname: &instance.interface,
            last_transition: instance.last_transition.as_duration().as_secs_f64(),
            garp_delay: instance.garp_delay_secs,
            vrid: instance.vrid,
            state: instance.state.number(),
            wantstate: instance.state.number(),
            addresses: AddressLists::of(instance),
        };

        let counters = STATISTICS_LINES.into_iter().filter_map(|(_, it)| it);
        let stats = counters.map(|counter| (counter, instance.statistics.get(counter)));
        Self {
            data,
            stats: stats.collect(),
        }
    }
}

/// The formatted addresses of an instance.
#[derive(Default, Serialize)]
struct AddressLists {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    vips: Vec<String>,
    /// The excluded addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    evips: Vec<String>,
}

impl AddressLists {
    fn of(instance: &RouterEntry) -> Self {
        let mut lists = Self::default();
        for address in &instance.addresses {
            let text = format_address(address, instance.state);
            if address.advertised {
                lists.vips.push(text);
            } else {
                lists.evips.push(text);
            }
        }
        lists
    }
}

/// Formats a VIP, for example as `10.0.0.100/24 dev eth0 scope global set`.
fn format_address(vip: &RouterAddress, state: RouterState) -> String {
    let mut text = vip.address.to_string();
    let host_length = if vip.address.is_ipv4() { 32 } else { 128 };
    if vip.prefix_length != host_length {
        text += &format!("/{}", vip.prefix_length);
    }
    if let Some(broadcast) = vip.broadcast {
        text += &format!(" brd {broadcast}");
    }

    text += &format!(" dev {}", vip.interface);
    if let Some(parent) = &vip.parent {
        text += &format!("@{parent}");
    }

    text += &format!(" scope {}", format_scope(vip.scope));
    if let Some(label) = &vip.label {
        text += &format!(" label {label}");
    }
    if state == RouterState::Master {
        text += " set";
    }

    single_line(&text)
}

fn format_scope(scope: u8) -> String {
    match scope {
        libc::RT_SCOPE_UNIVERSE => "global".to_owned(),
        libc::RT_SCOPE_SITE => "site".to_owned(),
        libc::RT_SCOPE_LINK => "link".to_owned(),
        libc::RT_SCOPE_HOST => "host".to_owned(),
        libc::RT_SCOPE_NOWHERE => "nowhere".to_owned(),
        number => number.to_string(),
    }
}
