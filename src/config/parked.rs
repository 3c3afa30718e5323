//! Old module paths for the keepalived parser and the converter, until they are ported.
#![allow(unused_imports, unused_qualifications, clippy::all, reason = "temporary")]
mod prelude {
pub use crate::config::{schema::*, raw::*, syntax::*};
pub(in crate::config) use crate::config::diagnostic::*;
pub use crate::model::{address::Vip, route::{Routing, Rule}, ipvs::{Forwarding, Tunnel}};
pub use crate::vrrp::{hmac::Settings, timing::{Garp, Timing}};
pub use std::{fmt, net::IpAddr, path::PathBuf, time::Duration};
}
pub mod sync { pub use super::prelude::*; }
pub mod ipvs { pub use super::prelude::*; }
pub mod group { pub use super::prelude::*; pub(crate) use DEFAULT_ADVERT_INTERVAL as DEFAULT_INTERVAL; }
pub mod track { pub use super::prelude::*; pub(crate) use {MAX_INTERFACE_DELAY as LONGEST_DELAY, ARGUMENT_MATCHES as ARGUMENTS}; }
pub mod bfd { pub use super::prelude::*; pub(crate) use {BFD_IDLE_TX as IDLE, BFD_TTL as TTL, BfdNeighbour as Neighbour, check_bfd_interval as interval}; }
pub mod service { pub use super::prelude::*; pub use {PERSISTENCE_ENGINES as ENGINES, SCHEDULER_FLAGS as FLAGS, dedup_servers as distinct, parse_granularity as granularity, single_port as one_port}; }
pub mod check { pub use super::prelude::*; pub(crate) use {MAX_REPLY_LENGTH as LONGEST_REPLY, DNS_RECORD_TYPES as RECORDS, HTTP_VERSIONS as VERSIONS, check_http_path as check_path, parse_digest as digest, parse_domain as domain, parse_helo_name as helo_name, parse_payload as hex, parse_body_pattern as pattern, parse_reply_pattern as reply_pattern, parse_status_range as status_range}; }
pub mod address { pub use super::prelude::*; pub use parse_address as read;
/// In the words that are read, each after a space.
impl fmt::Display for AddressOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { device, parent, untracked, attributes: look } = self;
        device.iter().try_for_each(|device| write!(f, " dev {device}"))?;
        parent.iter().try_for_each(|parent| write!(f, "@{parent}"))?;
        write!(f, "{look}{}", if *untracked { " no_track" } else { "" })
    }
}

/// One in the words that are read: behind `peer` the length is that of the peer.
pub fn show(address: IpAddr, length: u8, peer: Option<IpAddr>, beside: &str) -> String {
    match peer {
        Some(peer) => {
            let (own, whole) = (format!(" peer {peer}"), format!(" peer {peer}/{length}"));
            format!("{address}{}", beside.replacen(&own, &whole, 1))
        }
        None => format!("{address}/{length}{beside}"),
    }
}
}
pub mod duration {
use std::time::Duration;

const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// Decimal seconds, as in keepalived.conf.
pub fn seconds(text: &str) -> Result<Duration, &'static str> {
    times(text, NANOS_PER_SECOND)
}

fn times(number: &str, unit: u64) -> Result<Duration, &'static str> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = |text: &str| text.bytes().all(|b| b.is_ascii_digit());
    if whole.is_empty() || !digits(whole) || !digits(fraction) || number.ends_with('.') {
        return Err("it has no number");
    }
    let too_long = "it is too long";
    let mut nanos = whole.parse::<u64>().ok().and_then(|n| n.checked_mul(unit)).ok_or(too_long)?;
    let mut part = unit;
    for digit in fraction.bytes() {
        part /= 10;
        nanos = nanos.checked_add(part * u64::from(digit - b'0')).ok_or(too_long)?;
    }
    Ok(Duration::from_nanos(nanos))
}

/// The shortest way to write `duration`.
pub fn show(duration: Duration) -> String {
    format!("{duration:?}")
}
}
pub mod fixed { pub use super::prelude::*; use super::{address, route}; pub use {parse_static_address as address, warn_static_no_track as is_untracked};
/// The lines of `[static.NODE]` that say this.
pub fn show(StaticConfig { addresses, routing, files }: &StaticConfig, quoted: fn(String) -> String) -> Vec<String> {
    let of = |(interface, vips): (&String, &Vec<Vip>)| {
        let text = |vip: &Vip| {
            let beside = format!(" dev {interface}{}", vip.attributes);
            quoted(address::show(vip.address, vip.prefix_len, vip.attributes.peer, &beside))
        };
        vips.iter().map(text).collect::<Vec<_>>()
    };
    let all: Vec<String> = addresses.iter().flat_map(of).collect();
    let first = (!all.is_empty()).then(|| format!("addresses = [{}]", all.join(", ")));
    let file = |(path, FileInit { initial_value: number, overwrite }): (&PathBuf, &FileInit)| {
        format!("{{ path = {}, initial_value = {number}, overwrite = {overwrite} }}", quoted(path.display().to_string()))
    };
    let files: Vec<String> = files.iter().map(file).collect();
    let last = (!files.is_empty()).then(|| format!("files = [{}]", files.join(", ")));
    first.into_iter().chain(route::show(routing, quoted)).chain(last).collect()
}
}
pub mod forwarding { use super::prelude::*; use {FORWARDING_METHODS as WORDS, TUNNEL_CHECKSUMS as CHECKSUMS};
pub fn show(forwarding: Forwarding) -> String {
    let word = |checksum| CHECKSUMS.iter().find(|(_, one)| *one == checksum).map_or("", |(word, _)| word);
    match forwarding {
        Forwarding::Tunnel(Tunnel::Gue { port, checksum }) => {
            format!("{{ gue = {{ port = {port}, checksum = \"{}\" }} }}", word(checksum))
        }
        Forwarding::Tunnel(Tunnel::Gre { checksum }) => format!("{{ gre = {{ checksum = \"{}\" }} }}", word(checksum)),
        // The last is only ever read from the kernel.
        Forwarding::Nat | Forwarding::Direct | Forwarding::Tunnel(Tunnel::Ipip) | Forwarding::Other(_) => {
            let word = WORDS.iter().find(|(_, one)| *one == forwarding).map_or("", |(word, _)| word);
            format!("\"{word}\"")
        }
    }
}
}
pub mod hmac { use super::prelude::*; pub use crate::config::syntax::{HMAC_MODES as MODES, HMAC_WINDOW_SECS as WINDOW, hmac_settings as complete, read_hmac_key as from_file, parse_hmac_key as key, default_hmac_window as window};
pub fn show(name: &str, settings: &Settings, quoted: fn(String) -> String) -> String {
    let Settings { keys, active, mode, window } = settings;
    let files: Vec<_> = keys.keys().map(|id| format!("{id} = {}", quoted(format!("{name}.{id}.key")))).collect();
    let mode = MODES.iter().find(|(_, word)| word == mode).map_or("enforce", |(word, _)| word);
    let window = window.unwrap_or_default().as_secs();
    format!(
        "authentication = {{ hmac_files = {{ {} }}, active_key = {active}, mode = {}, window = \"{window}s\" }}   # write each \
         key to its file, mode 0600",
        files.join(", "),
        quoted(mode.to_owned())
    )
}
}
pub mod notify { pub use super::prelude::*; pub(crate) use {FIFO_TOPICS as TOPICS, LIFECYCLE_SCRIPT_TIMEOUT as ONCE_TIMEOUT, smtp_server_address as server, is_smtp_word as is_word};
pub fn show_group(notify: &InstanceNotify, quoted: fn(&str) -> String) -> Option<String> {
    let InstanceNotify { scripts, priority_changes, mail } = notify;
    let key = |occasion: &NotifyTrigger| crate::config::syntax::NOTIFY_TRIGGERS.iter().find(|(_, o)| o == occasion).map_or("", |(key, _)| key);
    let script = |(occasion, command)| format!("{} = {}", key(occasion), show_command(command, quoted));
    let mut parts: Vec<String> = scripts.iter().map(script).collect();
    parts.extend(priority_changes.then(|| "priority_changes = true".to_owned()));
    parts.extend(mail.then(|| "mail = true".to_owned()));
    (!parts.is_empty()).then(|| format!("notify = {{ {} }}", parts.join(", ")))
}

/// As [`read_command`] reads it.
pub fn show_command(command: &ScriptCommand, quoted: fn(&str) -> String) -> String {
    format!("{{ {} }}", show_words(command, quoted))
}

fn show_words(ScriptCommand { argv: words, user }: &ScriptCommand, quoted: fn(&str) -> String) -> String {
    let words: Vec<_> = words.iter().map(|word| quoted(word)).collect();
    let user = user.as_ref().map(|user| format!(", user = {}", quoted(user))).unwrap_or_default();
    format!("command = [{}]{user}", words.join(", "))
}

/// `[notify]`, where it says anything.
pub fn show(notify: &NotifyConfig, quoted: fn(&str) -> String, seconds: fn(Duration) -> String) -> String {
    let NotifyConfig { fifos, fifo_on_reload: again, mail, timeout, startup, shutdown } = notify;
    if *notify == NotifyConfig::default() {
        return String::new();
    }
    let mut text = format!("\n[notify]\ntimeout = {}\n", seconds(*timeout));
    let fifo = |FifoConfig { path, user, topic: about, script }: &FifoConfig| {
        let word = TOPICS.iter().find(|(_, topic)| Some(*topic) == *about);
        let about = word.map(|(word, _)| format!(", topic = {}", quoted(word))).unwrap_or_default();
        let user = user.as_ref().map(|user| format!(", user = {}", quoted(user))).unwrap_or_default();
        let script = script.as_ref().map(|script| format!(", script = {}", show_command(script, quoted)));
        format!("{{ path = {}{user}{about}{} }}", quoted(&path.display().to_string()), script.unwrap_or_default())
    };
    if !fifos.is_empty() {
        text += &format!("fifo = [{}]\n", fifos.iter().map(fifo).collect::<Vec<_>>().join(", "));
    }
    if *again {
        text += "fifo_on_reload = true\n";
    }
    for (key, once) in [("startup", startup), ("shutdown", shutdown)] {
        if let Some(LifecycleScript { command, timeout }) = once {
            text += &format!("{key} = {{ {}, timeout = {} }}\n", show_words(command, quoted), seconds(*timeout));
        }
    }
    if let Some(MailConfig { name, server, helo, from, to, timeout, faults, .. }) = mail {
        let to: Vec<_> = to.iter().map(|to| quoted(to)).collect();
        text += &format!("mail = {{ to = [{}], server = {}", to.join(", "), quoted(server));
        for (key, value) in [("name", name), ("helo", helo), ("from", from)] {
            text += &value.as_ref().map(|value| format!(", {key} = {}", quoted(value))).unwrap_or_default();
        }
        text += &format!(", timeout = {}, faults = {faults} }}\n", seconds(*timeout));
    }
    text
}
}
pub mod route { pub use super::prelude::*; pub use {parse_route as route, parse_rule as rule, is_ipv6_rule as is_about_ipv6, UNSUPPORTED_ROUTE_OPTIONS as REFUSED};
pub fn show(Routing { routes, rules }: &Routing, quoted: fn(String) -> String) -> Vec<String> {
    let list = |name: &str, lines: Vec<String>| (!lines.is_empty()).then(|| format!("{name} = [{}]", lines.join(", ")));
    let routes = list("routes", routes.iter().map(|route| quoted(route.to_string())).collect());
    let rules = list("rules", rules.iter().map(|rule| quoted(rule.to_string())).collect());
    routes.into_iter().chain(rules).collect()
}
pub fn numbered_rule(words: &[Spanned<String>], log: &ParseContext) -> Option<Rule> {
    rule(words, None, log)
}
}
pub mod timing { pub use super::prelude::*; pub use {MAX_DELAY as LONGEST, MAX_GARP_REFRESH as RAREST, limit_duration as within};
pub fn show(timing: &Timing, seconds: impl Fn(Duration) -> String) -> Vec<String> {
    // Every field, so that a new one is not forgotten here.
    let Timing {
        down_timer_adverts,
        startup_delay,
        delay_after_boot,
        preempt_delay,
        higher_prio_send_advert,
        lower_prio_no_advert,
        garp,
    } = timing;
    let default = Timing::default();
    let mut lines = Vec::new();
    if *down_timer_adverts != default.down_timer_adverts {
        lines.push(format!("down_timer_adverts = {down_timer_adverts}"));
    }
    let delays =
        [("startup_delay", startup_delay), ("delay_after_boot", delay_after_boot), ("preempt_delay", preempt_delay)];
    for (key, delay) in delays {
        if !delay.is_zero() {
            lines.push(format!("{key} = {}", seconds(*delay)));
        }
    }
    for (key, set) in
        [("higher_prio_send_advert", higher_prio_send_advert), ("lower_prio_no_advert", lower_prio_no_advert)]
    {
        if *set {
            lines.push(format!("{key} = true"));
        }
    }
    if *garp != default.garp {
        let Garp { repeat, delay, refresh, refresh_repeat, lower_prio_repeat, lower_prio_delay, interval } = *garp;
        let (delay, refresh) = (seconds(delay), seconds(refresh));
        let (lower_prio_delay, interval) = (seconds(lower_prio_delay), seconds(interval));
        lines.push(format!(
            "garp = {{ repeat = {repeat}, delay = {delay}, refresh = {refresh}, refresh_repeat = {refresh_repeat}, \
             lower_prio_repeat = {lower_prio_repeat}, lower_prio_delay = {lower_prio_delay}, interval = {interval} }}"
        ));
    }
    lines
}
}
