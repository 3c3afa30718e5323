//! Reads `track` and `client_check` lists, `[track_script.NAME]` and `[interface.NAME]`.

use super::check::read_check;
use super::defaults::{self, CheckDefaults};
use super::notify::{read_command, read_script_duration};
use super::reader::{Section, Value};
use crate::diagnostic::{Diagnostic, Spanned};
use crate::schema::{
    CheckMethod, MAX_INTERFACE_DELAY, Track, TrackCheck, TrackProcess, TrackScript, TrackTarget,
    UpDownDelays,
};
use crate::syntax::ARGUMENT_MATCHES;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The largest absolute weight of a `track` entry, as in keepalived.
const MAX_WEIGHT: i16 = 253;
/// The largest absolute weight of a tracked file. With -254, the value 1 in the file causes FAULT.
const MAX_FILE_WEIGHT: i16 = 254;
const TARGET_KEYS: [&str; 7] = [
    "check",
    "interface",
    "script",
    "file",
    "bfd",
    "process",
    "service",
];

/// Reads `[interface.NAME]`. `down_delay` is required, and is the default of `up_delay`.
pub fn read_interface_delays(section: &Section<'_>) -> Option<UpDownDelays> {
    let read_delay = |key| section.duration_up_to(key, MAX_INTERFACE_DELAY);
    let up = read_delay("up_delay");
    section.required("down_delay")?;
    let down = read_delay("down_delay")?;

    Some(UpDownDelays {
        down,
        up: up.unwrap_or(down),
    })
}

/// Reads `[track_script.NAME]`.
pub fn read_track_script(section: &Section<'_>) -> Option<TrackScript> {
    let interval = read_script_duration(section, "interval").unwrap_or(defaults::SCRIPT_INTERVAL);
    let timeout = read_script_duration(section, "timeout").unwrap_or(interval);
    let rise = section.integer("rise", 1..=u32::MAX).unwrap_or(1);
    let fall = section.integer("fall", 1..=u32::MAX).unwrap_or(1);
    let init_fail = section.flag("init_fail");

    Some(TrackScript {
        command: read_command(section)?,
        interval,
        timeout,
        rise,
        fall,
        init_fail,
    })
}

/// Reads the `track` key.
pub fn read_track_list(parent: &Section<'_>) -> Vec<Track> {
    let mut tracks: Vec<Track> = Vec::new();
    for item in parent.list("track") {
        let span = item.span.clone();
        let Some(track) = item.read_table(read_track) else {
            continue;
        };

        if tracks.iter().any(|earlier| earlier.target == track.target) {
            parent.cx.error(&span, "duplicate entry in `track`");
        }
        tracks.push(track);
    }

    tracks
}

/// Reads one entry of a `track` list, which must name exactly one target.
fn read_track(section: &Section<'_>) -> Option<Track> {
    let file = section.path("file");
    let weight = if file.is_some() {
        read_weight(section, MAX_FILE_WEIGHT).unwrap_or(defaults::FILE_WEIGHT)
    } else {
        read_weight(section, MAX_WEIGHT).unwrap_or(0)
    };
    let reverse = section.flag("reverse");
    let is_role = section.flag("role");

    let check = section.read_table("check", |table| {
        read_network_check(table, Ipv4Addr::LOCALHOST.into(), &defaults::HEALTH_CHECK)
    });
    let targets = [
        section.string("interface").map(TrackTarget::Interface),
        section
            .reference("script", "track_script")
            .map(TrackTarget::Script),
        file.map(TrackTarget::File),
        section.reference("bfd", "bfd").map(TrackTarget::Bfd),
        read_process(section).map(TrackTarget::Process),
        check.map(|check| TrackTarget::Check(Box::new(check))),
        section.string("service").map(TrackTarget::Service),
    ];

    let mut targets: Vec<_> = targets.into_iter().flatten().collect();
    if targets.len() != 1 {
        // An invalid value has already been reported.
        if TARGET_KEYS
            .into_iter()
            .filter_map(|key| section.get(key))
            .count()
            != 1
        {
            section.error(
                "a `track` entry needs exactly one of `check`, `interface`, `script`, `file`, \
                 `bfd`, `process` and `service`",
            );
        }
        return None;
    }

    Some(Track {
        target: targets.remove(0),
        weight,
        reverse,
        is_role,
    })
}

fn read_weight(section: &Section<'_>, max: i16) -> Option<i16> {
    section.integer("weight", -max..=max)
}

/// Reads the `client_check` key of a group with the addresses `vips`. A check connects to the first
/// of them by default.
pub fn read_client_checks(parent: &Section<'_>, vips: &[IpAddr]) -> Vec<Spanned<TrackCheck>> {
    let first = vips
        .first()
        .copied()
        .unwrap_or(Ipv4Addr::UNSPECIFIED.into());

    let mut checks = Vec::new();
    for item in parent.list("client_check") {
        let span = item.span.clone();
        let read = |table: &Section<'_>| read_network_check(table, first, &defaults::CLIENT_CHECK);
        let Some(check) = item.read_table(read) else {
            continue;
        };

        let address = check.address.ip();
        if vips.is_empty() {
            parent.cx.error(&span, "a client check needs a VIP");
        } else if !vips.contains(&address) {
            let error = Diagnostic::error(&span, format!("{address} is no VIP of this group"));
            let help = format!("omit `address` to check {first}");
            parent.cx.report(error.help(help));
        }
        checks.push(span.attach(check));
    }

    checks
}

/// Reads a health check that uses the network, and has no real server.
fn read_network_check(
    section: &Section<'_>,
    default_address: IpAddr,
    preset: &CheckDefaults,
) -> Option<TrackCheck> {
    for key in ["retry_interval", "warmup", "slow", "loss"] {
        if let Some(value) = section.get(key) {
            section.cx.error(
                &value.span,
                format!("`{key}` applies only to the checks of real servers"),
            );
        }
    }

    let check = read_check(section, preset)?;
    let port = if matches!(check.method, CheckMethod::Dns { .. }) {
        check.connect.port.unwrap_or(defaults::DNS_PORT)
    } else if check.method.uses_port() {
        section.required("port")?;
        check.connect.port?
    } else if check.method == CheckMethod::Ping {
        // This host always answers.
        if default_address.is_loopback() {
            section.required("address")?;
        }
        // ICMP has no ports.
        0
    } else {
        let error = Diagnostic::error(
            &section.span,
            "this check needs a network protocol, such as `http` or `tcp`",
        );
        return section
            .cx
            .reject(error.help("`track` has its own keys `script`, `file`, `process` and `bfd`"));
    };

    let ip = check.connect.address.unwrap_or(default_address);
    let address = SocketAddr::new(ip, port);
    Some(TrackCheck { address, check })
}

/// Reads a tracked process, and the keys that are only valid with `process`.
fn read_process(section: &Section<'_>) -> Option<TrackProcess> {
    let command = read_process_command(section)?;

    let min_count = section.integer("min_count", 0..=u32::MAX).unwrap_or(1);
    let max_count = section
        .get("max_count")
        .and_then(|value| value.integer(0..=u32::MAX));
    if let Some(max_count) = &max_count
        && (1..min_count).contains(&max_count.value)
    {
        section
            .cx
            .error(&max_count.span, "`max_count` is less than `min_count`");
    }
    let max_count = max_count.map(|count| count.value);

    let default_match = defaults::argument_match(&command);

    let down = section.duration("down_delay").unwrap_or_default();
    let up = section.duration("up_delay").unwrap_or_default();

    Some(TrackProcess {
        command,
        arguments: section
            .choice("arguments", &ARGUMENT_MATCHES)
            .unwrap_or(default_match),
        // A maximum of 0 means that the process must not run.
        min_count: if max_count == Some(0) { 0 } else { min_count },
        max_count,
        delays: UpDownDelays { down, up },
    })
}

/// Reads `process = "NAME"` or `process = ["NAME", "ARGUMENT"]`.
fn read_process_command(section: &Section<'_>) -> Option<Vec<String>> {
    let process = section.get("process")?;
    let span = process.span.clone();
    let words = if process.is_list() {
        process.list()?
    } else {
        vec![process]
    };

    let command: Vec<String> = words
        .into_iter()
        .filter_map(Value::string)
        .map(|word| word.value)
        .collect();
    if command.first().is_none_or(String::is_empty) {
        section.cx.error(&span, "`process` needs a process name");
    }

    Some(command)
}
