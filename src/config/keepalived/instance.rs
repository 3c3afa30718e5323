//! `vrrp_instance`: a VIP group of its name.

use super::super::address::{self, AddressOptions};
use super::super::group::{self, DEFAULT_INTERVAL, DEFAULT_PRIORITY};
use super::super::notify::InstanceNotify;
use super::super::track::{Track, TrackTarget};
use super::syntax::{Statement, Word};
use super::{Globals, argument, block, check_leaf, checksum, flag, keywords, located, number, unknown, version};
use super::{authentication, duration, notify, routing, timing, track, unicast};
use crate::config::diagnostic::{Diagnostic, Spanned, ParseContext, Span};
use crate::model::route::Routing;
use crate::vrrp::advert::MAX_ADDRESSES;
use crate::vrrp::checksum::ChecksumMode;
use crate::vrrp::{Auth, LegacyPeers, OWNER_PRIORITY, Version};
use hamesh_raft::command::Family;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// IPv6 addresses that an advert has room for in an Ethernet frame of 1500 bytes.
const MOST_IN_A_FRAME: usize = 89;

/// The statements of one `vrrp_instance`, before defaults.
#[derive(Default)]
pub(super) struct Instance {
    pub(super) master: bool,
    /// Whether it has a `state` at all.
    pub(super) stated: bool,
    pub(super) interface: Option<Spanned<String>>,
    pub(super) vrid: Option<Spanned<u8>>,
    pub(super) priority: Option<u8>,
    pub(super) interval: Option<Spanned<Duration>>,
    pub(super) version: Option<Version>,
    pub(super) auth: Option<Spanned<Auth>>,
    pub(super) hmac: Option<Spanned<authentication::Hmac>>,
    pub(super) checksum: Option<ChecksumMode>,
    pub(super) nopreempt: Option<Span>,
    pub(super) strict: Option<bool>,
    pub(super) accept: Option<bool>,
    pub(super) owner_ignores: Option<Spanned<bool>>,
    pub(super) addresses: Vec<Spanned<ipnet::IpNet>>,
    /// It may have none of these.
    pub(super) bare: bool,
    /// There is one that is no address.
    pub(super) misread: bool,
    pub(super) excluded: Vec<Spanned<ipnet::IpNet>>,
    pub(super) placings: BTreeMap<IpAddr, AddressOptions>,
    pub(super) virtual_mac: Option<Spanned<String>>,
    /// What is elsewhere has one as well.
    pub(super) virtual_macs: bool,
    /// Addresses that have one by themselves.
    pub(super) with_mac: BTreeSet<IpAddr>,
    pub(super) plain_adverts: Option<Span>,
    pub(super) ignores_interface: bool,
    pub(super) unicast: unicast::Given,
    pub(super) timing: timing::Given,
    pub(super) track: Vec<Track>,
    pub(super) notify: InstanceNotify,
    pub(super) routing: Routing,
}

impl Instance {
    /// Of these the last does not simply count: blocks add up, and MASTER stays.
    const LISTS: [&str; 11] = [
        "state",
        "unicast_peer",
        "virtual_ipaddress",
        "virtual_ipaddress_excluded",
        "track_interface",
        "track_script",
        "track_file",
        "track_process",
        "track_bfd",
        "virtual_routes",
        "virtual_rules",
    ];
    const KNOWN: [&str; 23] = [
        "use_vmac_addr",
        "lvs_sync_daemon_interface",
        "no_virtual_ipaddress",
        "strict_mode",
        "accept",
        "no_accept",
        "owner_ignore_adverts",
        "vmac_xmit_base",
        "dont_track_primary",
        "auth_hmac",
        "use_vmac",
        "state",
        "interface",
        "virtual_router_id",
        "priority",
        "advert_int",
        "version",
        "vrrp_version",
        "authentication",
        "preempt",
        "nopreempt",
        "v3_checksum_as_v2",
        "skip_check_adv_addr",
    ];

    pub(super) fn read(
        statement: &Statement,
        globals: &Globals,
        things: &track::Things,
        log: &ParseContext,
    ) -> Option<group::RawInstance> {
        let name = argument(statement, log)?;
        let mut instance = Self { notify: globals.notify.instance(), ..Self::default() };
        let user = globals.script_user.as_deref();
        let mut seen: BTreeMap<&str, &Span> = BTreeMap::new();
        for line in block(statement, log) {
            let keyword = line.keyword.text.as_str();
            // Of scripts the first counts, which is said there.
            let last_counts = !Self::LISTS.contains(&keyword) && !notify::INSTANCE.contains(&keyword);
            if let Some(earlier) = seen.insert(keyword, &line.keyword.place).filter(|_| last_counts) {
                let warning = Diagnostic::warning(
                    &line.keyword.place,
                    format!("`{keyword}` is given twice, the last one counts"),
                );
                log.report(warning.related(earlier, "the first one"));
            }
            match keyword {
                "state" => (instance.master, instance.stated) = (state(line, instance.master, log), true),
                "interface" => instance.interface = argument(line, log),
                "virtual_router_id" => instance.vrid = number(line, log),
                "priority" => instance.priority = number(line, log).map(|priority| priority.value),
                "advert_int" => instance.interval = interval(line, log),
                "version" | "vrrp_version" => instance.version = version(line, log),
                "authentication" => instance.auth = authentication::read(line, log),
                "auth_hmac" => instance.hmac = authentication::hmac(line, log),
                "virtual_ipaddress" | "virtual_ipaddress_excluded" => instance.read_addresses(line, log),
                "virtual_routes" | "virtual_rules" => {
                    routing::read(line, &globals.priorities, &mut instance.routing, log);
                }
                "nopreempt" => instance.nopreempt = Some(line.keyword.place.clone()),
                "preempt" => instance.nopreempt = None,
                "no_virtual_ipaddress" => instance.bare = true,
                "strict_mode" => instance.strict = Some(flag(line, log)),
                "accept" | "no_accept" => instance.accept = Some(keyword == "accept"),
                "owner_ignore_adverts" => {
                    let place = line.keyword.place.clone();
                    instance.owner_ignores = Some(Spanned { value: flag(line, log), span: place });
                }
                "v3_checksum_as_v2" => instance.checksum = Some(checksum(line, log)),
                "vmac_xmit_base" => instance.plain_adverts = Some(line.keyword.place.clone()),
                "dont_track_primary" => instance.ignores_interface = true,
                "use_vmac" => instance.virtual_mac = virtual_mac(line, log),
                "use_vmac_addr" => instance.virtual_macs = true,
                // The second is IPVS's, see there.
                "skip_check_adv_addr" | "lvs_sync_daemon_interface" => {}
                _ if track::LISTS.contains(&keyword) => track::list(line, things, &mut instance.track, log),
                _ if unicast::KNOWN.contains(&keyword) => instance.unicast.read(line, log),
                _ if timing::INSTANCE.contains(&keyword) => instance.timing.read(line, log),
                _ if notify::INSTANCE.contains(&keyword) => notify::read(line, &mut instance.notify, user, log),
                _ => {
                    let known = [&Self::KNOWN[..], &Self::LISTS, &unicast::KNOWN, &timing::INSTANCE, &notify::INSTANCE]
                        .concat();
                    unknown(&line.keyword, &known, log);
                }
            }
            check_leaf(line, &timing::INSTANCE, log);
            check_leaf(line, &notify::INSTANCE, log);
            if !["authentication", "auth_hmac"].contains(&keyword) && !Self::LISTS.contains(&keyword) {
                check_leaf(line, &Self::KNOWN, log);
            }
        }
        for keyword in ["interface", "virtual_router_id"] {
            if !seen.contains_key(keyword) {
                let message = format!("`vrrp_instance {}` needs `{keyword}`", name.value);
                log.report(Diagnostic::error(&name.span, message));
            }
        }
        if instance.addresses.is_empty() && !instance.bare && !instance.misread {
            let message = format!("`vrrp_instance {}` has no `virtual_ipaddress`: it advertises none", name.value);
            log.report(Diagnostic::warning(&name.span, message));
            instance.bare = true;
        }
        Some(instance.complete(name, globals, log))
    }

    /// keepalived's defaults, and what it makes of statements that contradict each other.
    fn complete(mut self, name: Spanned<String>, globals: &Globals, log: &ParseContext) -> group::RawInstance {
        // keepalived's globals are for IPv4.
        let first = self.addresses.first().map(|first| first.value.addr()).or(self.unicast.first());
        let six = first.is_some_and(|first| first.is_ipv6());
        let family = if six { Family::V6 } else { Family::V4 };
        self.place_macs(family);
        let mut version = self.version.unwrap_or(if six { Version::V3 } else { globals.version });
        let priority = self.priority.unwrap_or(if self.master { OWNER_PRIORITY } else { DEFAULT_PRIORITY });
        let strict = self.strict.unwrap_or(globals.strict);
        if strict {
            version = self.be_strict(&name, version, six, priority, log);
        }
        // What of others an owner hears.
        let ignores = match &self.owner_ignores {
            Some(given) if priority != OWNER_PRIORITY => {
                let message = "`owner_ignore_adverts` is for priority 255: it has no effect, as in keepalived";
                log.report(Diagnostic::warning(&given.span, message));
                false
            }
            // Even where it says no.
            Some(_) => true,
            None => priority == OWNER_PRIORITY && (strict || globals.owner_ignores),
        };
        // keepalived hears the others' sequence numbers first, and forgets the state for that.
        let signs = self.auth.as_ref().is_some_and(|auth| matches!(auth.value, Auth::Ah(_))) && self.hmac.is_none();
        self.master &= !signs || six || version == Version::V3 || priority == OWNER_PRIORITY;
        let nopreempt = self.nopreempt.is_some() && !self.master && priority != OWNER_PRIORITY;
        if let Some(place) = self.nopreempt.filter(|_| !nopreempt) {
            let why = if self.master { "`state MASTER`" } else { "priority 255" };
            log.report(Diagnostic::warning(&place, format!("`nopreempt` has no effect with {why}, as in keepalived")));
        }
        let auth = match self.auth {
            Some(auth) if self.hmac.is_some() => {
                let message = "`auth_hmac` is there too: this authentication is ignored, as by keepalived";
                log.report(Diagnostic::warning(&auth.span, message));
                Auth::None
            }
            Some(auth) if version == Version::V3 => {
                let message = "VRRP version 3 has no authentication: it is ignored, as by keepalived";
                log.report(Diagnostic::warning(&auth.span, message));
                Auth::None
            }
            Some(auth) => auth.value,
            None => Auth::None,
        };
        let interval = self.interval.unwrap_or_else(|| Spanned { value: DEFAULT_INTERVAL, span: name.span.clone() });
        let never = [(self.master, "`state MASTER`"), (nopreempt, "`nopreempt`"), (priority == OWNER_PRIORITY, "priority 255")];
        let never = never.into_iter().find_map(|(is, why)| is.then_some(why));
        if priority == OWNER_PRIORITY {
            let before = self.track.clone();
            self.track = self.track.drain(..).filter_map(|track| track.unweighted(true)).collect();
            if self.track != before {
                let message = "what is tracked changes no priority of 255: weights do not count, as with keepalived";
                log.report(Diagnostic::warning(&name.span, message));
            }
        }
        let own = self.interface.as_ref().map(|interface| TrackTarget::Interface(interface.value.clone()));
        let all = self.track.len();
        self.track.retain(|track| Some(&track.target) != own.as_ref());
        if self.track.len() < all {
            let message = "`track_interface` of its own interface is ignored, as by keepalived";
            log.report(Diagnostic::warning(&name.span, message));
        }
        // keepalived's own peers compare how many there are.
        let most = if six { MOST_IN_A_FRAME } else { MAX_ADDRESSES };
        if let Some(beyond) = self.addresses.get(most) {
            let message =
                format!("an advert has room for {most} addresses: the rest is not advertised, as by keepalived");
            log.report(Diagnostic::warning(&beyond.span, message));
            self.excluded.extend(self.addresses.split_off(most));
        }
        let own = self.interface.as_ref().map(|interface| &interface.value);
        let elsewhere =
            |placing: &AddressOptions| placing.parent.is_some() || placing.device.is_some() && placing.device.as_ref() != own;
        let elsewhere = self.placings.values().any(elsewhere);
        group::RawInstance {
            interface: self.interface,
            vrid: self.vrid,
            virtual_mac: self.virtual_mac,
            vmac_xmit_base: self.plain_adverts,
            track_primary: !self.ignores_interface,
            version,
            interval: sendable(interval.clone(), version, log),
            addresses: self.addresses,
            excluded: self.excluded,
            address_options: self.placings,
            priority: Some(priority),
            accept: self.accept.unwrap_or(!strict) || priority == OWNER_PRIORITY,
            nopreempt,
            auth,
            hmac: self.hmac.and_then(|hmac| hmac.value.build(hmac.span, interval.value, log)),
            // The other versions have one form.
            checksum: if version == Version::V3 && !six {
                self.checksum.unwrap_or(globals.checksum)
            } else {
                ChecksumMode::Pseudo
            },
            legacy_peers: if ignores { LegacyPeers::Only(Vec::new()) } else { LegacyPeers::Any },
            localnode: false,
            source: self.unicast.source.clone(),
            track_src_ip: self.unicast.needs_source(),
            multicast: multicast(&self.unicast, globals, family),
            unicast: self.unicast.build(globals.check_source, log),
            timing: self.timing.build(&globals.timing, family, elsewhere, never, log),
            garp_group: None,
            track: self.track,
            notify: self.notify,
            routing: self.routing,
            sync_group: None,
            unfenced_after: None, overrides: Default::default(),
            name,
        }
    }

    /// Addresses that are not on the instance's interface, or not of its family, have virtual MACs of their own where that is said. Their
    /// devices are named when all instances are known.
    fn place_macs(&mut self, family: Family) {
        let Some(interface) = &self.interface else { return };
        for (address, placing) in &mut self.placings {
            let on = placing.device.as_ref().unwrap_or(&interface.value);
            let is_own = *on == interface.value && Family::of(*address) == family;
            let wanted = self.with_mac.contains(address) || self.virtual_macs && !is_own;
            // What is its own is on its device, where it has one.
            if wanted && !(is_own && self.virtual_mac.is_some()) {
                (placing.parent, placing.device) = (Some(on.clone()), None);
            }
        }
    }

    /// A line for each address, with what is said of it beside.
    fn read_addresses(&mut self, statement: &Statement, log: &ParseContext) {
        const KNOWN: [&str; 13] = [
            "dev",
            "use_vmac",
            "peer",
            "scope",
            "label",
            "brd",
            "broadcast",
            "no_track",
            "home",
            "mngtmpaddr",
            "noprefixroute",
            "autojoin",
            "preferred_lft",
        ];
        let lines = block(statement, log);
        let excluded = statement.keyword.text == "virtual_ipaddress_excluded";
        let list = if excluded { &mut self.excluded } else { &mut self.addresses };
        for line in lines {
            let is_broadcast = |word: &&Word| ["brd", "broadcast"].contains(&word.text.as_str());
            if let (true, Some(word)) = (line.keyword.text.contains(':'), line.arguments.iter().find(is_broadcast)) {
                let message = format!("an IPv6 address has no `{}`: this one is left out, as by keepalived", word.text);
                log.report(Diagnostic::warning(&word.place, message));
                continue;
            }
            let other = |word: &Spanned<String>| {
                let word = Word { text: word.value.clone(), place: word.span.clone() };
                word.text == "use_vmac" || keywords::changes_nothing(&word, log) || {
                    unknown(&word, &KNOWN, log);
                    false
                }
            };
            match address::read(&located(line), other, log) {
                Some((address, mut placing)) => {
                    // With keepalived this machine may begin connections from it, but from one of a host's length.
                    if matches!((address.value.addr(), address.value.prefix_len()), (IpAddr::V6(_), ..128)) {
                        placing.attributes.preferred.get_or_insert(true);
                    }
                    if let Some(word) = line.arguments.iter().find(|word| word.text == "use_vmac") {
                        if placing.device.is_some() {
                            self.with_mac.insert(address.value.addr());
                        } else {
                            let warning = Diagnostic::warning(&word.place, "`use_vmac` of an address changes nothing");
                            log.report(warning.help("it is for one with `dev`, as in keepalived"));
                        }
                    }
                    self.placings.insert(address.value.addr(), placing);
                    list.push(address);
                }
                None => self.misread = true,
            }
            if line.block.is_some() {
                log.report(Diagnostic::error(&line.keyword.place, "an address has no block"));
            }
        }
    }
}

/// That of the instance, or of the file; of those that speak by unicast only their own.
fn multicast(given: &unicast::Given, globals: &Globals, family: Family) -> Option<Spanned<IpAddr>> {
    let usual = || globals.multicast.get(&family).filter(|_| !given.is_unicast()).cloned();
    let group = given.multicast.clone().or_else(usual);
    group.filter(|group| group.value != crate::vrrp::multicast_group(family))
}

/// The nearest that the version can send.
fn sendable(interval: Spanned<Duration>, version: Version, log: &ParseContext) -> Spanned<Duration> {
    let (step, most) = match version {
        Version::V2 => (Duration::from_secs(1), 255),
        Version::V3 => (Duration::from_millis(10), 4095),
    };
    // Beyond what any version takes; the check of the range reports it.
    if interval.value > Duration::from_secs(255) {
        return interval;
    }
    let steps = (interval.value + step / 2).as_nanos() / step.as_nanos();
    let rounded = step * u32::try_from(steps).map_or(most, |steps| steps.clamp(1, most));
    if rounded != interval.value {
        let (asked, sent) = (duration::show(interval.value), duration::show(rounded));
        let message = format!("an advert_int of {asked} becomes {sent}, as with keepalived");
        log.report(Diagnostic::warning(&interval.span, message));
    }
    interval.map(|_| rounded)
}

fn interval(statement: &Statement, log: &ParseContext) -> Option<Spanned<Duration>> {
    let word = argument(statement, log)?;
    match duration::seconds(&word.value) {
        Ok(value) => Some(Spanned { value, span: word.span }),
        Err(reason) => {
            log.report(Diagnostic::error(&word.span, format!("`advert_int` is not a number of seconds: {reason}")));
            None
        }
    }
}

/// `use_vmac [[name] NAME] [MAC] [netlink_notify_msg] [group GROUP]`, in any order; without a name, keepalived's.
fn virtual_mac(statement: &Statement, log: &ParseContext) -> Option<Spanned<String>> {
    let mut name: Option<&Word> = None;
    let mut words = statement.arguments.iter();
    while let Some(word) = words.next() {
        let unsupported = match word.text.as_str() {
            "netlink_notify_msg" => {
                let message = "`netlink_notify_msg` changes nothing: the kernel tells of every device";
                log.report(Diagnostic::warning(&word.place, message));
                continue;
            }
            "group" => "a group for the device",
            text if text.contains(':') => {
                let error = Diagnostic::error(
                    &word.place,
                    "a virtual MAC other than RFC 9568's is not supported by this version",
                );
                log.report(error.help("leave it out on every router of the VRID: they take turns with one MAC"));
                return None;
            }
            _ if name.is_some() => "more than the name of the device",
            "name" => {
                name = words.next().or(Some(word));
                continue;
            }
            _ => {
                name = Some(word);
                continue;
            }
        };
        log.report(Diagnostic::error(&word.place, format!("{unsupported} is not supported by this version")));
        return None;
    }
    Some(match name {
        Some(name) => Spanned { value: name.text.clone(), span: name.place.clone() },
        None => Spanned { value: String::new(), span: statement.keyword.place.clone() },
    })
}

/// Whether it says MASTER, where a line before it may have said so. Beyond defaults the state means nothing: keepalived waits its turn
/// with either.
fn state(statement: &Statement, before: bool, log: &ParseContext) -> bool {
    let Some(word) = argument(statement, log) else { return before };
    if !["MASTER", "BACKUP"].contains(&word.value.as_str()) {
        let message = format!("`{}` is neither MASTER nor BACKUP: it counts as BACKUP, as with keepalived", word.value);
        log.report(Diagnostic::warning(&word.span, message));
        return false;
    }
    if before && word.value != "MASTER" {
        log.report(Diagnostic::warning(&word.span, "`state` is MASTER already: this does not count, as with keepalived"));
    }
    before || word.value == "MASTER"
}
