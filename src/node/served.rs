//! A VIP group that a director serves: its virtual router, and what it is spoken and announced through.

use super::elsewhere::Elsewhere;
use super::lan::Member;
use super::lans::Lans;
use super::voice::{Outlet, Voice};
use crate::config::{Config, InstanceConfig};
use crate::model::address::{Interface, Vip};
use crate::model::link::Link;
use crate::model::event::EventKind;
use crate::vrrp::advert::{Advert, Discard, AdvertCodec, IpHeader};
use crate::vrrp::ah::{self, AhAuthenticator};
use crate::vrrp::guard::{Election, Guard};
use crate::vrrp::hmac::{Timestamp, HmacAuthenticator};
use crate::vrrp::address_lists::AddressLists;
use crate::vrrp::log_limiter::{RecentSenders, LogLimiter};
use crate::vrrp::router::{ExternalMaster, Parameters, Router};
use crate::vrrp::{Auth, OWNER_PRIORITY};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_raft::command::{GroupDefinition, Family, GroupName, FencingToken};
use hamesh_raft::state::Candidate;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A VIP group that this director serves.
pub(crate) struct Served {
    pub(crate) name: GroupName,
    /// The lease that it moves with: its own, or its sync group's.
    pub(crate) lease: GroupName,
    pub(crate) config: InstanceConfig,
    pub(crate) definition: GroupDefinition,
    /// Whether there are services behind it.
    pub(crate) balanced: bool,
    /// As configured for this node, and changed by what the group tracks.
    pub(crate) weighed: u8,
    /// What the group tracks forbids it here.
    pub(crate) fault: bool,
    /// What the group tracks was not looked at yet: that it is in FAULT is told to nobody.
    pub(crate) unseen: bool,
    /// Whether it may be claimed here, as its router was told last: all that moves with it is well.
    pub(crate) up: bool,
    /// The token of the last claim.
    pub(crate) token: Option<FencingToken>,
    /// What others were told last.
    pub(crate) told: Option<EventKind>,
    /// It sees much less of the servers than other directors do.
    pub(crate) short: bool,
    pub(crate) format: AdvertCodec,
    pub(crate) router: Election,
    /// When the last advertisement from another director arrived.
    pub(crate) last_advert: Option<LeaseInstant>,
    /// Who is on its LAN.
    pub(crate) members: Vec<Member>,
    /// Its interface as it is, or as it was.
    pub(crate) link: Link,
    /// Where its VIPs are, but for those that are elsewhere.
    pub(crate) place: Interface,
    pub(crate) vips: Vec<Vip>,
    pub(crate) elsewhere: Vec<Elsewhere>,
    /// None while its interface, or its device, is not there.
    pub(crate) voice: Option<Voice>,
    /// Where its adverts came from last: its last word does, where that address is gone.
    pub(crate) spoke_from: Option<IpAddr>,
    /// Of adverts behind an authentication header.
    pub(crate) authentication: Option<AhAuthenticator>,
    /// Of adverts with a trailer.
    pub(crate) trailers: Option<HmacAuthenticator>,
    pub(crate) discarded: BTreeMap<&'static str, u64>,
    /// Whose packets for this virtual router were discarded.
    pub(crate) unheard: RecentSenders<Discard>,
    /// Routers outside the mesh that claim it.
    pub(crate) claimants: RecentSenders<ExternalMaster>,
    /// Who was logged to say what is discarded, or another list than ours.
    pub(crate) strangers: LogLimiter<(IpAddr, &'static str)>,
    /// Who was logged to claim beside this MASTER.
    pub(crate) rivals: LogLimiter<IpAddr>,
    /// When it was last told that a lower priority claims: a flood of them is one matter.
    pub(crate) lower: Option<LeaseInstant>,
    /// The list that routers have that are not edited yet, or that were edited before this one.
    pub(crate) lists: AddressLists,
}

impl Served {
    /// A group on its LAN, if that is open, not started. `None` where it has no priority here.
    pub(super) fn new(name: &GroupName, whole: &Config, lans: &Lans, outlet: Option<Outlet>) -> Option<Self> {
        let config = whole.instances.get(name)?;
        let link = Link::absent(&config.interface);
        let parameters = config.router_parameters(source(config, &link))?;
        let router = if whole.node.guard {
            Election::Keepalived(Guard::new(parameters))
        } else {
            Election::Native(Router::new(parameters))
        };
        let mut served = Self {
            name: name.clone(),
            lease: config.group_name(name).to_owned(),
            up: false,
            definition: config.definition(),
            balanced: whole.uses_ipvs(name),
            weighed: config.priority?,
            // Until all that it tracks was looked at.
            fault: !config.track.is_empty(),
            unseen: !config.track.is_empty(),
            token: None,
            told: None,
            short: false,
            format: config.advert_format(),
            router,
            last_advert: None,
            members: Vec::new(),
            place: link.interface.clone(),
            link,
            vips: config.addresses_on(&config.interface).collect(),
            elsewhere: Elsewhere::all(config, lans),
            voice: None,
            spoke_from: None,
            authentication: match config.auth {
                Auth::Ah(key) => Some(AhAuthenticator::new(key, ah::initial_sequence(wall_now()))),
                Auth::None | Auth::Pass(_) => None,
            },
            trailers: config.hmac.clone().map(HmacAuthenticator::new),
            discarded: BTreeMap::new(),
            unheard: RecentSenders::default(),
            claimants: RecentSenders::default(),
            strangers: LogLimiter::default(),
            rivals: LogLimiter::default(),
            lower: None,
            lists: AddressLists::new(&config.advert_format().addresses),
            config: config.clone(),
        };
        served.speak(lans, outlet);
        served.up = served.is_well();
        Some(served)
    }

    /// Its interface is there: speaks on its LAN, through its device. Without one of them it stays silent.
    pub(super) fn speak(&mut self, lans: &Lans, outlet: Option<Outlet>) {
        let Some(lan) = lans.get(&(self.config.interface.clone(), self.config.family)) else { return };
        if outlet.is_none() && self.has_device() {
            return;
        }
        self.voice = Voice::on(lans, &self.config, outlet);
        self.see(&lan.link);
        let device = self.voice.as_ref().and_then(|voice| voice.outlet.as_ref()).map(|outlet| &outlet.device);
        self.place = device.unwrap_or(&lan.link.interface).clone();
    }

    /// The interfaces on which something of it is to be opened yet, or made.
    pub(super) fn silent(&self) -> BTreeSet<String> {
        let own = self.voice.is_none().then_some(self.config.interface.as_str());
        let missing = |name: &str| self.elsewhere.iter().any(|other| other.name() == name && !other.is_there());
        let made = self.config.macvlans().into_iter().filter(|device| missing(device.name));
        made.map(|device| device.parent).chain(own).map(str::to_owned).collect()
    }

    /// It sees much less of the servers than others do, or as much again.
    pub(super) fn be_short(&mut self, short: bool) {
        self.short = short;
        self.router.set_priority(self.priority());
    }

    /// Comes in the place of another virtual router of the same name.
    pub(super) fn follow(&mut self, before: &Self) {
        self.be_short(before.short);
        self.discarded.clone_from(&before.discarded);
        self.router.inherit_counters(&before.router.status());
    }

    /// Its interface is so now.
    pub(super) fn see(&mut self, link: &Link) {
        self.link = link.clone();
        if let Some(source) = self.own_address() {
            self.router.set_source(source);
            self.spoke_from = Some(source);
        }
        self.settle();
    }

    /// Its VIPs are to be as its interface wants them.
    fn settle(&mut self) {
        let vips = self.config.addresses_on(&self.config.interface);
        self.vips = vips.map(|vip| if self.has_device() { vip } else { self.link.without_duplicate_route(vip) }).collect();
    }

    /// Whether it has a virtual MAC whose device is made here.
    fn has_device(&self) -> bool {
        match self.router {
            Election::Native(_) => self.config.virtual_mac.is_some(),
            Election::Keepalived(_) => false,
        }
    }

    /// Serves the same virtual router by other words from now on.
    pub(super) fn adapt(&mut self, config: &InstanceConfig, lans: &Lans) {
        let Some(parameters) = config.router_parameters(source(config, &self.link)) else { return };
        self.weighed = parameters.priority;
        // What is tracked is told again.
        (self.fault, self.unseen) = (self.fault && !config.track.is_empty(), self.unseen && !config.track.is_empty());
        self.router.reconfigure(Parameters { priority: self.priority(), ..parameters });
        match (&mut self.trailers, &config.hmac) {
            (Some(trailers), Some(settings)) => trailers.reconfigure(settings.clone()),
            (trailers, settings) => *trailers = settings.clone().map(HmacAuthenticator::new),
        }
        self.format = config.advert_format();
        self.lists.set_local(LeaseInstant::now(), &self.format.addresses);
        self.strangers.reset();
        self.definition = config.definition();
        self.elsewhere = Elsewhere::all(config, lans);
        self.config = config.clone();
        self.settle();
    }

    /// The priority that counts now: the least, while most others have a better path to the servers. An owner has no other
    /// than its own (RFC 9568 section 5.2.4).
    pub(crate) fn priority(&self) -> u8 {
        if self.short && self.weighed != OWNER_PRIORITY { 1 } else { self.weighed }
    }

    /// Whether the interface can carry the group: up, with carrier, and an address of its own to speak from.
    pub(crate) fn link_is_up(&self) -> bool {
        let up = |voice: &Voice| self.link.up && voice.outlet.as_ref().is_none_or(|outlet| outlet.up);
        let carries = |voice: &Voice| up(voice) || !self.config.track_primary;
        self.voice.as_ref().is_some_and(carries) && self.own_address().is_some()
    }

    /// Whether nothing of its own keeps the group from being claimed here.
    pub(crate) fn is_well(&self) -> bool {
        self.link_is_up() && !self.fault && self.elsewhere.iter().all(Elsewhere::is_well)
    }

    /// What of its addresses is to be where, on the interfaces that are there.
    pub(crate) fn placed(&self) -> impl Iterator<Item = (&Interface, &[Vip])> {
        let elsewhere = self.elsewhere.iter().filter(|other| other.is_there());
        std::iter::once((&self.place, &self.vips[..])).chain(elsewhere.map(Elsewhere::placed))
    }

    /// Where its adverts come from.
    pub(crate) fn own_address(&self) -> Option<IpAddr> {
        own_address(&self.config, &self.link)
    }

    /// Where it asks and is asked by ARP or neighbour discovery: nobody answers an address that the interface has not got.
    pub(crate) fn asked_at(&self) -> Option<IpAddr> {
        let own = self.own_address().filter(|own| self.link.own_addresses.contains(own));
        own.or_else(|| self.link.primary_address(self.config.family)).or_else(|| self.own_address())
    }

    /// Its advert, and the same with another list where others have one.
    pub(crate) fn adverts(&self, priority: u8, source: IpAddr, to: IpAddr) -> Vec<Vec<u8>> {
        let hears_others = !self.config.legacy_peers.is_empty();
        let own = std::iter::once(self.format.encode(priority, source, to));
        let others = hears_others.then(|| self.lists.alternates(LeaseInstant::now())).into_iter().flatten();
        let others = others.map(|list| AdvertCodec { addresses: list.to_vec(), ..self.format.clone() });
        own.chain(others.map(|format| format.encode(priority, source, to))).collect()
    }

    /// Judges a packet for this virtual router; `ip` is the header of one that is authenticated, and empty otherwise.
    pub(crate) fn judge(&mut self, header: &IpHeader, ip: &[u8], payload: &[u8]) -> Result<Advert, Discard> {
        if header.destination.is_multicast() && header.destination != self.config.multicast_group() {
            return Err(Discard::Destination);
        }
        // Before its number counts: the same packet may come by another way, and is none then.
        self.format.validate_header(header)?;
        match &mut self.authentication {
            Some(authentication) if !ip.is_empty() => {
                let message = authentication.verify(ip, payload, header)?;
                self.format.decode(message, header)
            }
            None if ip.is_empty() => match &mut self.trailers {
                Some(trailers) => self.format.decode(&trailers.verify(clock(), payload, header)?, header),
                None => self.format.decode(payload, header),
            },
            Some(_) => Err(Discard::AuthType(0)),
            None => Err(Discard::AuthType(2)),
        }
    }

    /// Counts a packet that is none of this virtual router's adverts. It changes nothing else.
    pub(crate) fn discard(&mut self, now: LeaseInstant, source: IpAddr, why: Discard) {
        *self.discarded.entry(why.name()).or_default() += 1;
        self.unheard.record(now, source, why);
        if self.strangers.allow(now, (source, why.name())) {
            tracing::warn!(group = %self.name, %source, reason = why.name(), "a packet for this virtual router is discarded");
        }
    }

    /// A list other than ours is logged, and moves nothing (RFC 9568 section 7.1). A router outside the mesh that has one and is
    /// obeyed is told in its own words who is MASTER. Returns whether it is a new one.
    pub(crate) fn notice_list(&mut self, now: LeaseInstant, advert: &Advert, source: IpAddr, member: bool) -> bool {
        let obeyed = !member && self.config.legacy_peers.accepts(source);
        if !self.format.has_same_addresses(advert) && self.strangers.allow(now, (source, "list")) {
            tracing::warn!(group = %self.name, %source, theirs = ?advert.addresses, ours = ?self.format.addresses,
                "an advert lists other addresses");
        }
        obeyed && self.lists.record_peer(now, &advert.addresses)
    }
}

/// This node's wish for a lease, for whose groups it wants it: the priority of the weakest, and preempting where one may and none is
/// to wait. With 0 it asks to be relieved, which the adverts of VRRP have no word for.
pub(crate) fn candidate(served: &[&Served], definition: GroupDefinition) -> Option<Candidate> {
    let all = || served.iter().map(|served| served.router.status());
    Some(Candidate {
        definition,
        priority: served.iter().map(|served| if served.short { 0 } else { served.priority() }).min()?,
        preempt: all().any(|one| one.preempts) && all().all(|one| one.preempts || one.preempt_delay_pending),
    })
}

/// The definition of a lease: its first virtual router with the addresses of all.
pub(crate) fn common<'a>(mut definitions: impl Iterator<Item = &'a GroupDefinition>) -> Option<GroupDefinition> {
    let mut common = definitions.next()?.clone();
    for definition in definitions {
        common.addresses.extend(&definition.addresses);
    }
    common.addresses.sort_unstable();
    Some(common)
}

/// The same of these groups as they are configured, served so or not.
pub(crate) fn configured(config: &Config, groups: &[GroupName]) -> Option<GroupDefinition> {
    let configured = groups.iter().filter_map(|name| config.instances.get(name));
    let definitions: Vec<_> = configured.map(InstanceConfig::definition).collect();
    common(definitions.iter())
}

/// Where the adverts of a group come from: the address that is configured, if the interface has it or need not; the one that is
/// in the list of peers by unicast; else the interface's own.
pub(crate) fn own_address(group: &InstanceConfig, link: &Link) -> Option<IpAddr> {
    if let Some(source) = group.source {
        return (!group.track_src_ip || link.own_addresses.contains(&source)).then_some(source);
    }
    let listed = group.unicast.iter().flat_map(|unicast| &unicast.peers).map(|peer| peer.address);
    listed.into_iter().find(|peer| link.own_addresses.contains(peer)).or_else(|| link.primary_address(group.family))
}

/// What trailers count by.
pub(super) fn clock() -> Timestamp {
    Timestamp::at(wall_now())
}

fn wall_now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Without an address the link counts as down; what comes later is told with it.
fn source(group: &InstanceConfig, link: &Link) -> IpAddr {
    own_address(group, link).unwrap_or(match group.family {
        Family::V4 => IpAddr::from([0; 4]),
        Family::V6 => IpAddr::from([0; 16]),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::configured;

    fn served(lines: &str) -> Served {
        let vip = "[vip.web]\ninterface = \"eth0\"\nvrid = 51\naddresses = [\"203.0.113.10/24\"]\n";
        let config = configured(&format!("{vip}{lines}\n"));
        Served::new(&"web".to_owned(), &config, &Lans::new(), None).unwrap()
    }

    #[test]
    fn a_packet_that_was_forwarded_does_not_use_up_the_number_of_the_original() {
        let key = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&key, "k".repeat(32)).unwrap();
        let file = key.path().display();
        let mut served = served(&format!("authentication = {{ hmac_files = {{ 1 = \"{file}\" }}, active_key = 1 }}"));
        let (source, destination) = (IpAddr::from([10, 0, 0, 12]), served.config.multicast_group());
        let advert = served.format.encode(150, source, destination);
        let mut sender = served.trailers.clone().unwrap();
        let message = sender.sign(clock(), advert, source, destination);
        let mut judge = |ttl| served.judge(&IpHeader { source, destination, ttl }, &[], &message).map(|it| it.priority);
        assert_eq!(judge(254), Err(Discard::Ttl(254)));
        assert_eq!(judge(255), Ok(150));
        assert!(matches!(judge(255), Err(Discard::Replay(_))));
    }

    #[test]
    fn a_source_that_the_interface_has_not_got_is_spoken_from_where_it_need_not() {
        for (needs, expected) in [(true, None), (false, Some(IpAddr::from([10, 99, 0, 11])))] {
            let served = served(&format!("source = \"10.99.0.11\"\ntrack_src_ip = {needs}"));
            assert_eq!(served.own_address(), expected);
        }
    }

    #[test]
    fn whoever_sees_few_servers_has_the_least_priority_unless_it_is_the_owner() {
        for (own, short) in [(150, 1), (OWNER_PRIORITY, OWNER_PRIORITY)] {
            let mut served = served(&format!("priority = {own}"));
            assert_eq!(served.priority(), own);
            served.short = true;
            assert_eq!(served.priority(), short);
        }
    }
}
