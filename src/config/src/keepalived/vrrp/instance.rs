//! The `vrrp_instance` block, with keepalived's defaults and its rules for contradictory settings.
//!
//! [`parse`] first collects the lines in [`InstanceOptions`], because their order mostly does not
//! matter. [`InstanceOptions::build`] then resolves the settings that depend on each other.

use super::addresses::{VirtualAddresses, VmacSettings};
use super::authentication::{self, HmacOptions};
use super::family::InstanceFamily;
use super::routing::{self, RuleParser};
use super::transport::{self, TransportOptions};
use super::{notify, track, vmac};
use crate::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use crate::interfaces::find_interface;
use crate::keepalived::globals::Globals;
use crate::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::keepalived::lexer::{Statement, Word};
use crate::keepalived::timing::{self, TimingOptions};
use crate::keepalived::trackers::Trackers;
use crate::keepalived::value;
use crate::raw::{NodeOverrides, RawInstance};
use crate::schema::{
    DEFAULT_ADVERT_INTERVAL, DEFAULT_PRIORITY, InstanceNotify, Track, TrackTarget, VipMode,
};
use hamesh_model::route::Routing;
use hamesh_state::address::Family;
use hamesh_vrrp::checksum::ChecksumMode;
use hamesh_vrrp::multicast_group;
use hamesh_vrrp::{Auth, LegacyPeers, OWNER_PRIORITY, Version};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

const ADVERT_INTERVALS: RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_secs(255);

/// Keywords without a block.
const SIMPLE_KEYWORDS: KeywordSet = KeywordSet(
    "interface virtual_router_id priority advert_int version preempt nopreempt \
     accept no_accept
     strict_mode owner_ignore_adverts use_vmac use_vmac_addr vmac_xmit_base \
     dont_track_primary no_virtual_ipaddress native_ipv6
     v3_checksum_as_v2 skip_check_adv_addr lvs_sync_daemon_interface",
);
/// Keywords whose repetitions are combined instead of overriding each other.
const CUMULATIVE_KEYWORDS: KeywordSet = KeywordSet(
    "state unicast_peer virtual_ipaddress virtual_ipaddress_excluded virtual_routes virtual_rules",
);
const ALL_KEYWORDS: &[KeywordSet] = &[
    SIMPLE_KEYWORDS,
    CUMULATIVE_KEYWORDS,
    KeywordSet("authentication auth_hmac"),
    track::KEYWORDS,
    transport::KEYWORDS,
    timing::INSTANCE_KEYWORDS,
    notify::KEYWORDS,
];

/// Parses `vrrp_instance NAME { ... }`.
pub(super) fn parse(
    name: Word,
    block: &Statement,
    globals: &Globals,
    trackers: &Trackers,
    rules: &mut RuleParser,
    cx: &ParseContext,
) -> RawInstance {
    let mut options = InstanceOptions {
        notify: globals.notify.instance_defaults(),
        timing: globals.timing.clone(),
        auth: authentication::parse(block, cx),
        ..InstanceOptions::default()
    };

    let mut seen: BTreeMap<&str, &Span> = BTreeMap::new();
    for line in block.children() {
        let keyword = line.keyword();
        let previous = seen.insert(keyword, line.span());
        if let Some(previous) = previous
            && overrides_previous(keyword)
        {
            let warning = Diagnostic::warning(
                line.span(),
                format!("duplicate `{keyword}`; the last is used"),
            );
            cx.report(warning.related(previous, "previously set here"));
        }

        match keyword {
            "virtual_routes" | "virtual_rules" => {
                routing::parse_virtual(line, rules, &mut options.routing, cx);
            }
            _ if track::KEYWORDS.contains(keyword) => {
                track::parse_list(line, trackers, &mut options.track, cx);
            }
            _ if notify::KEYWORDS.contains(keyword) => {
                notify::parse_line(line, globals, &mut options.notify, cx);
            }
            _ => options.parse_line(line, cx),
        }
    }

    if let Some(span) = seen.get("native_ipv6") {
        options.family.prefer_ipv6(span, cx);
    }
    if !seen.contains_key("interface") {
        options.interface = options.find_unicast_interface(&name, cx);
    }
    options.report_missing(&name, block, &seen, cx);
    options.build(name, globals, cx)
}

/// Whether a second line with `keyword` replaces the first.
fn overrides_previous(keyword: &str) -> bool {
    let is_known = ALL_KEYWORDS.iter().any(|set| set.contains(keyword));
    let is_cumulative = CUMULATIVE_KEYWORDS.contains(keyword)
        || track::KEYWORDS.contains(keyword)
        || notify::KEYWORDS.contains(keyword);

    // For `version`, the first valid line wins.
    is_known && !is_cumulative && keyword != "version"
}

/// The value of `state`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InitialState {
    Master,
    Backup,
}

/// The settings of one instance, before defaults are applied.
///
/// Most fields are named after their keywords. An `Option<Span>` stands for a keyword without a
/// value, and holds its position for warnings.
#[derive(Default)]
struct InstanceOptions {
    /// Does not affect the election, because under hamesh every instance starts as BACKUP.
    state: Option<InitialState>,
    family: InstanceFamily,
    interface: Option<Word>,
    vrid: Option<Spanned<u8>>,
    priority: Option<u8>,

    // Advertisements
    advert_int: Option<Spanned<Duration>>,
    version: Option<Version>,
    auth: Option<Spanned<Auth>>,
    hmac: Option<HmacOptions>,
    v3_checksum_as_v2: Option<bool>,

    // Election
    nopreempt: Option<Span>,
    strict_mode: Option<bool>,
    accept: Option<bool>,
    owner_ignore_adverts: Option<Spanned<bool>>,

    // Addresses and interfaces
    addresses: VirtualAddresses,
    no_virtual_ipaddress: bool,
    use_vmac: Option<Word>,
    use_vmac_addr: bool,
    vmac_xmit_base: Option<Span>,
    dont_track_primary: bool,

    // Groups of keywords that other modules parse
    transport: TransportOptions,
    timing: TimingOptions,
    track: Vec<Track>,
    notify: InstanceNotify,
    routing: Routing,
}

impl InstanceOptions {
    // Collecting the lines.

    fn parse_line(&mut self, line: &Statement, cx: &ParseContext) {
        match line.keyword() {
            "state" => self.parse_state(line, cx),
            "interface" => self.interface = value::argument(line, cx),
            "virtual_router_id" => {
                self.vrid = value::exact_number(line, 1..=255, cx).or(self.vrid.take());
            }
            "priority" => {
                let fallback = format!("{DEFAULT_PRIORITY} is used, as in keepalived");
                let priority = cx.recover(fallback, || value::exact_number(line, 1..=255, cx));
                self.priority = Some(priority.map_or(DEFAULT_PRIORITY, |priority| priority.value));
            }
            "advert_int" => self.parse_interval(line, cx),
            "version" => self.parse_version(line, cx),
            // An error here is fatal, because ignoring the block would admit forged advertisements.
            "auth_hmac" => self.hmac = Some(cx.without_recovery(|| HmacOptions::parse(line, cx))),
            "virtual_ipaddress" | "virtual_ipaddress_excluded" => {
                let primary = self.interface.as_ref().map(|interface| &interface.value);
                self.addresses
                    .parse_list(line, primary, &mut self.family, cx);
            }
            "no_virtual_ipaddress" => self.no_virtual_ipaddress = true,
            "nopreempt" => self.nopreempt = Some(line.span().clone()),
            "preempt" => self.nopreempt = None,
            "strict_mode" => self.strict_mode = value::boolean(line, cx),
            "accept" => self.accept = Some(true),
            "no_accept" => self.accept = Some(false),
            "owner_ignore_adverts" => {
                self.owner_ignore_adverts = Some(line.spanned(value::flag(line, cx)));
            }
            "v3_checksum_as_v2" => self.v3_checksum_as_v2 = value::boolean(line, cx),
            "vmac_xmit_base" => self.vmac_xmit_base = Some(line.span().clone()),
            "dont_track_primary" => self.dont_track_primary = true,
            "use_vmac" => self.use_vmac = Some(vmac::parse(line, cx)),
            "use_vmac_addr" => self.use_vmac_addr = true,
            // hamesh always skips the address check. The remaining keywords are read elsewhere.
            "skip_check_adv_addr"
            | "native_ipv6"
            | "lvs_sync_daemon_interface"
            | "authentication" => {}
            keyword if transport::KEYWORDS.contains(keyword) => {
                self.transport.parse_line(line, &mut self.family, cx);
            }
            keyword if timing::INSTANCE_KEYWORDS.contains(keyword) => {
                self.timing.parse_line(line, cx);
            }
            _ => report_unexpected(&line.head, ALL_KEYWORDS, cx),
        }
    }

    /// Parses `advert_int`. An invalid value leaves the previous interval in effect.
    fn parse_interval(&mut self, line: &Statement, cx: &ParseContext) {
        let previous = self
            .advert_int
            .as_ref()
            .map_or(DEFAULT_ADVERT_INTERVAL, |interval| interval.value);
        let convert = |text: &str| {
            value::decimal_seconds(text).filter(|interval| ADVERT_INTERVALS.contains(interval))
        };
        let parse = || value::parse_with(line, "between 0.01 and 255 seconds", cx, convert);

        self.advert_int = cx
            .recover(format!("{previous:?} is used, as in keepalived"), parse)
            .or(self.advert_int.take());
    }

    /// Parses `version`. Unlike with other keywords, the first valid line wins.
    fn parse_version(&mut self, line: &Statement, cx: &ParseContext) {
        match value::vrrp_version(line, cx) {
            Some(_) if self.version.is_some() => value::warn_duplicate(line, "version", cx),
            Some(Version::V2) if self.family.get() == Family::V6 => {
                cx.error(line.span(), "IPv6 needs version 3");
            }
            version => self.version = version.or(self.version),
        }
    }

    fn parse_state(&mut self, line: &Statement, cx: &ParseContext) {
        let Some(Word { value: state, span }) = value::argument(line, cx) else {
            return;
        };

        match state.as_str() {
            "MASTER" => self.state = Some(InitialState::Master),
            "BACKUP" if self.state == Some(InitialState::Master) => cx.warn(
                &span,
                "`state BACKUP` is ignored after `state MASTER`, as in keepalived",
            ),
            "BACKUP" => self.state = Some(InitialState::Backup),
            _ => {
                cx.warn(
                    &span,
                    format!("unknown state `{state}` is treated as BACKUP, as in keepalived"),
                );
                self.state = Some(InitialState::Backup);
            }
        }
    }

    /// Selects the interface of a unicast instance that names none, as keepalived 2.3 allows.
    ///
    /// Advertisements arrive on the interface that has the source address, or else the subnet of a
    /// peer. A host that has neither uses the interface of the first VIP.
    fn find_unicast_interface(&self, name: &Word, cx: &ParseContext) -> Option<Word> {
        if !self.transport.is_unicast() {
            return None;
        }

        let own = cx.files.interface_addresses();
        let source = self.transport.source.as_ref().map(|source| source.value);
        let with_source = own
            .iter()
            .find(|own| Some(own.address.addr()) == source)
            .map(|own| own.interface.as_str());
        let with_peer = || find_interface(&own, &self.transport.peer_addresses());
        let with_vip = || {
            let first = self.addresses.advertised.first()?;
            first.value.options.device.as_deref()
        };

        let interface = with_source.or_else(with_peer).or_else(with_vip)?;
        Some(name.clone().map(|_| interface.to_owned()))
    }

    /// Reports the required settings that `block` lacks. `seen` is as for [`refuse_missing`].
    fn report_missing(
        &self,
        name: &Word,
        block: &Statement,
        seen: &BTreeMap<&str, &Span>,
        cx: &ParseContext,
    ) {
        if self.interface.is_none() {
            refuse_missing("interface", block, seen, cx);
        }
        if self.vrid.is_none() {
            refuse_missing("virtual_router_id", block, seen, cx);
        }

        if self.addresses.is_omitted() && !self.no_virtual_ipaddress {
            let message = format!(
                "`vrrp_instance {}` has no `virtual_ipaddress` to advertise",
                name.value
            );
            cx.ignore(&name.span, message);
        }
    }

    // Resolving the settings.

    /// Applies the defaults, and resolves contradictory settings as keepalived does.
    fn build(mut self, name: Word, globals: &Globals, cx: &ParseContext) -> RawInstance {
        let family = self.family.get();
        let priority = self.priority_or_default();
        let is_owner = priority == OWNER_PRIORITY;
        let mut version = self.version_or_default(globals);

        self.imply_vmac_xmit_base(&name, cx);
        let strict = self.strict_mode.unwrap_or(globals.strict);
        if strict {
            self.enforce_strict(&name, &mut version, is_owner, cx);
        }

        let ignores_adverts =
            self.ignores_adverts(is_owner, strict || globals.owner_ignore_adverts, cx);
        let auth = self.take_auth(version, cx);
        // With AH, keepalived discards `state MASTER`, to learn its peers' sequence numbers first.
        if matches!(auth, Auth::Ah(_)) && family == Family::V4 && !is_owner {
            self.state = Some(InitialState::Backup);
        }
        let starts_as_master = match self.state {
            Some(state) => state == InitialState::Master,
            None => is_owner,
        };
        self.resolve_preemption(is_owner, cx);
        self.drop_ineffective_tracks(&name, is_owner, cx);

        let interface = self
            .interface
            .as_ref()
            .map_or("", |interface| &interface.value);
        let vmac = VmacSettings {
            use_vmac: self.use_vmac.is_some(),
            use_vmac_addr: self.use_vmac_addr,
        };
        self.addresses.assign_vmacs(interface, family, vmac);
        self.addresses.limit_advertised(family, cx);

        let checksum = self.checksum_mode(version, globals);
        let timing = self.timing.build(
            &globals.timing,
            family,
            self.addresses.uses_other_interface(interface),
        );
        let interval = self
            .advert_int
            .unwrap_or_else(|| name.clone().map(|_| DEFAULT_ADVERT_INTERVAL));

        let hmac = self
            .hmac
            .and_then(|hmac| cx.without_recovery(|| hmac.build(interval.value, cx)));
        let interval = round_interval(interval, version, cx);
        let lacks_peer = self.transport.lacks_required_peer(cx);
        let mut multicast = self.transport.multicast_group(globals, family);
        if family == Family::V6 && self.addresses.is_omitted() && !self.transport.is_unicast() {
            // Nothing else would show the family, also in a conversion to TOML.
            multicast.get_or_insert_with(|| name.span.attach(multicast_group(family)));
        }

        let legacy_peers = if ignores_adverts {
            LegacyPeers::Only(Vec::new())
        } else {
            LegacyPeers::Any
        };

        RawInstance {
            name,
            mode: VipMode::Vrrp,
            withdrawal_delay: Duration::ZERO,
            anycast_group: None,
            interface: self.interface,
            vrid: self.vrid,
            virtual_mac: self.use_vmac,
            vmac_xmit_base: self.vmac_xmit_base,
            track_primary: !self.dont_track_primary,
            version,
            auth,
            hmac,
            interval,
            addresses: self.addresses.advertised,
            excluded: self.addresses.excluded,
            advertised_only: self.addresses.advertised_only,
            priority: (!lacks_peer).then_some(priority),
            starts_as_master: Some(starts_as_master),
            accept: self.accept.unwrap_or(!strict) || is_owner,
            nopreempt: self.nopreempt.is_some(),
            checksum,
            legacy_peers,
            localnode: false,
            source: self.transport.source.clone(),
            track_src_ip: self.transport.tracks_source(),
            multicast,
            unicast: self.transport.into_unicast(globals, cx),
            timing,
            garp_group: None,
            track: self.track,
            notify: self.notify,
            routing: self.routing,
            resources: Vec::new(),
            client_checks: Vec::new(),
            sync_group: None,
            zoned_addresses: BTreeSet::new(),
            serves_without_quorum: false,
            is_from_keepalived: true,
            overrides: NodeOverrides::default(),
        }
    }

    /// The configured priority. The default is that of the address owner with `state MASTER`.
    fn priority_or_default(&self) -> u8 {
        match self.priority {
            Some(priority) => priority,
            None if self.state == Some(InitialState::Master) => OWNER_PRIORITY,
            None => DEFAULT_PRIORITY,
        }
    }

    /// The configured VRRP version. The global `vrrp_version` is a default only for IPv4.
    fn version_or_default(&self, globals: &Globals) -> Version {
        let default = match self.family.get() {
            Family::V4 => globals.vrrp_version.unwrap_or(Version::V2),
            Family::V6 => Version::V3,
        };

        self.version.unwrap_or(default)
    }

    /// Applies `v3_checksum_as_v2`. Only VRRPv3 over IPv4 has two variants of the checksum.
    fn checksum_mode(&self, version: Version, globals: &Globals) -> ChecksumMode {
        let has_variants = version == Version::V3 && self.family.get() == Family::V4;
        if has_variants && self.v3_checksum_as_v2.unwrap_or(globals.v3_checksum_as_v2) {
            ChecksumMode::Plain
        } else {
            ChecksumMode::Pseudo
        }
    }

    /// Sets `vmac_xmit_base`, with a warning, if a unicast instance with a virtual MAC lacks it.
    fn imply_vmac_xmit_base(&mut self, name: &Word, cx: &ParseContext) {
        if self.use_vmac.is_some() && self.transport.is_unicast() && self.vmac_xmit_base.is_none() {
            let message = "`use_vmac` with `unicast_peer` needs `vmac_xmit_base`; \
                it is set, as in keepalived";
            cx.warn(&name.span, message);
            self.vmac_xmit_base = Some(name.span.clone());
        }
    }

    /// Overrides or rejects the settings that go beyond the RFCs, as keepalived's strict mode does.
    fn enforce_strict(
        &mut self,
        name: &Word,
        version: &mut Version,
        is_owner: bool,
        cx: &ParseContext,
    ) {
        let message = |effect: &str| {
            format!(
                "`{}` is in strict mode: {effect}, as in keepalived",
                name.value
            )
        };
        let warn = |effect| cx.warn(&name.span, message(effect));

        if self.family.get() == Family::V6 && *version == Version::V2 {
            warn("version 3 is used for IPv6");
            *version = Version::V3;
        }

        let derived = if is_owner {
            InitialState::Master
        } else {
            InitialState::Backup
        };
        let configured = self.state.replace(derived);
        if configured.is_some_and(|state| state != derived) {
            warn("`state` is derived from the priority");
        }

        if self.auth.is_some() {
            self.auth = None;
            warn("`authentication` is ignored");
        }
        if let Some(hmac) = &mut self.hmac {
            hmac.enforce_strict(cx);
        }

        if self.transport.is_unicast() {
            let warning =
                Diagnostic::warning(&name.span, message("`unicast_peer` is used nevertheless"));
            cx.report(
                warning.help("other versions of keepalived reject this; set `strict_mode off`"),
            );
        }

        if let Some(IpAddr::V6(first)) = self.addresses.first()
            && !first.is_unicast_link_local()
        {
            warn("the first address should be link-local");
        }
        if self.addresses.is_omitted() {
            cx.refuse::<()>(Diagnostic::error(
                &name.span,
                message("`virtual_ipaddress` is required"),
            ));
        }

        if self.vmac_xmit_base.is_some() {
            self.vmac_xmit_base = None;
            warn("`vmac_xmit_base` is ignored");
        }
        if self.accept == Some(true) && !is_owner && *version == Version::V2 {
            warn("`accept` is ignored with version 2");
            self.accept = None;
        }

        self.timing.enforce_strict(cx);
    }

    /// Whether the instance ignores the advertisements of other routers, which only the address
    /// owner may do. `default` applies without `owner_ignore_adverts`.
    fn ignores_adverts(&self, is_owner: bool, default: bool, cx: &ParseContext) -> bool {
        if !is_owner && let Some(option) = &self.owner_ignore_adverts {
            cx.warn(
                &option.span,
                "`owner_ignore_adverts` has no effect below priority 255, as in keepalived",
            );
        }

        // keepalived enables the option even if its argument is false.
        is_owner && (self.owner_ignore_adverts.is_some() || default)
    }

    /// Takes the `authentication` setting. It is discarded, with a warning, if the instance uses
    /// `auth_hmac` or version 3.
    fn take_auth(&mut self, version: Version, cx: &ParseContext) -> Auth {
        let Some(auth) = self.auth.take() else {
            return Auth::None;
        };

        let conflict = match version {
            _ if self.hmac.is_some() => "`auth_hmac`",
            Version::V3 => "VRRP version 3",
            Version::V2 => return auth.value,
        };

        cx.warn(
            &auth.span,
            format!("`authentication` has no effect with {conflict}, as in keepalived"),
        );
        Auth::None
    }

    /// Discards `nopreempt` and `preempt_delay` if other settings override them.
    fn resolve_preemption(&mut self, is_owner: bool, cx: &ParseContext) {
        let reason = if self.state == Some(InitialState::Master) {
            "with `state MASTER`"
        } else if is_owner {
            "with priority 255"
        } else {
            if self.nopreempt.is_some() {
                self.timing.ignore_preempt_delay("with `nopreempt`", cx);
            }
            return;
        };

        if let Some(span) = self.nopreempt.take() {
            cx.warn(
                &span,
                format!("`nopreempt` has no effect {reason}, as in keepalived"),
            );
        }
        self.timing.ignore_preempt_delay(reason, cx);
    }

    /// Removes what keepalived ignores in the `track_*` lists: the weights of an address owner, and
    /// the instance's own interface.
    fn drop_ineffective_tracks(&mut self, name: &Word, is_owner: bool, cx: &ParseContext) {
        if is_owner {
            let unweighted: Vec<_> = self
                .track
                .iter()
                .filter_map(|track| track.clone().unweighted_for_owner())
                .collect();
            if unweighted != self.track {
                cx.warn(
                    &name.span,
                    "tracking weights have no effect with priority 255, as in keepalived",
                );
            }
            self.track = unweighted;
        }

        let Some(interface) = &self.interface else {
            return;
        };
        let primary = TrackTarget::Interface(interface.value.clone());
        let index = self.track.iter().position(|track| track.target == primary);
        if let Some(index) = index {
            self.track.remove(index);
            cx.warn(
                &name.span,
                "the instance's own interface is ignored in `track_interface`, as in keepalived",
            );
        }
    }
}

/// Reports that `block` has no valid line with `keyword`. `seen` has the position of each keyword
/// in the block, whether or not its line was valid.
fn refuse_missing(
    keyword: &str,
    block: &Statement,
    seen: &BTreeMap<&str, &Span>,
    cx: &ParseContext,
) {
    let mut error = value::missing(keyword, block);
    if let Some(span) = seen.get(keyword) {
        error = error.related(span, "this line is invalid");
    }

    cx.refuse::<()>(error);
}

/// Rounds to the nearest interval that an advertisement of `version` can encode.
fn round_interval(
    interval: Spanned<Duration>,
    version: Version,
    cx: &ParseContext,
) -> Spanned<Duration> {
    // The interval field counts seconds in 8 bits (version 2) or centiseconds in 12 (version 3).
    let (unit, max_units) = match version {
        Version::V2 => (Duration::from_secs(1), 255),
        Version::V3 => (Duration::from_millis(10), 4095),
    };

    let units = (interval.value + unit / 2).as_nanos() / unit.as_nanos();
    let rounded = unit * u32::try_from(units).map_or(max_units, |units| units.clamp(1, max_units));

    if rounded != interval.value {
        let message = format!(
            "`advert_int` is rounded from {:?} to {rounded:?}, as in keepalived",
            interval.value
        );
        cx.warn(&interval.span, message);
    }

    interval.map(|_| rounded)
}
