//! Derives the list of a DNS name from its successive answers, without I/O.
//!
//! An answer can lack servers that exist, and name hosts that are no servers. A server therefore
//! enters the list with its first answer, but leaves only after [`HOLD_TIME`].

use hamesh_config::{Config, InstanceConfig, ServiceConfig};
use hamesh_model::address::has_broadcast;
use hamesh_model::ipvs::{Forwarding, ServiceKey};
use hamesh_state::pool::{MAX_LISTED_SERVERS, Pool, PoolChange, ServerList, Source};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::time::Instant;

/// How long a server stays in the list while the answers lack it.
const HOLD_TIME: Duration = Duration::from_secs(30);
/// A name is looked up again when its records expire, within these limits.
const MIN_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
const MAX_LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
/// The time that another director may need to look up a name and commit its list.
const PUBLICATION_TIME: Duration = Duration::from_secs(10);
/// The longest difference between two directors that the caches of their resolvers excuse.
const MAX_CACHE_TIME: Duration = Duration::from_mins(5);
/// The lifetime that the resolver gives to the entries of /etc/hosts, which no cache holds.
const HOSTS_FILE_TTL: Duration = Duration::from_secs(hickory_resolver::MAX_TTL as u64);

/// The usable servers of one answer.
pub struct CheckedAnswer {
    /// The servers that have passed the [`ServerFilter`].
    pub servers: ServerList,
    /// The shortest lifetime of the records.
    pub ttl: Duration,
    /// Why the answer counts as a failed lookup. It then removes no server.
    pub defect: Option<String>,
}

/// One director's record of the answers for one name.
#[derive(Default)]
pub struct AnswerHistory {
    /// Since when the answers lack each server of the replicated list.
    missing: BTreeMap<SocketAddr, Instant>,
    /// The servers about which this director and the replicated list disagree, each with the time
    /// from which no cache explains that.
    disputed: BTreeMap<SocketAddr, Instant>,
}

impl AnswerHistory {
    /// Records `answer`, and returns the list that should replace the `current` one.
    pub fn record(
        &mut self,
        now: Instant,
        current: &ServerList,
        answer: &CheckedAnswer,
    ) -> ServerList {
        self.missing.retain(|server, _| {
            current.contains_key(server) && !answer.servers.contains_key(server)
        });

        let mut list = answer.servers.clone();
        if answer.defect.is_some() {
            // The known servers also keep their weights and priorities.
            list.extend(current);
            return if list.len() > MAX_LISTED_SERVERS {
                current.clone()
            } else {
                list
            };
        }

        for (server, entry) in current {
            if answer.servers.contains_key(server) {
                continue;
            }

            let since = *self.missing.entry(*server).or_insert(now);
            if now - since < HOLD_TIME && list.len() < MAX_LISTED_SERVERS {
                list.insert(*server, *entry);
            }
        }

        self.update_disputes(now, current, &list, answer.ttl);
        list
    }

    fn update_disputes(
        &mut self,
        now: Instant,
        current: &ServerList,
        own: &ServerList,
        ttl: Duration,
    ) {
        let cache_time = if ttl >= HOSTS_FILE_TTL {
            Duration::ZERO
        } else {
            ttl.min(MAX_CACHE_TIME)
        };
        let deadline = now + cache_time + ttl.min(MAX_LOOKUP_INTERVAL) + PUBLICATION_TIME;

        let previous = std::mem::take(&mut self.disputed);
        for server in current.keys().chain(own.keys()) {
            if current.get(server) != own.get(server) {
                let deadline = previous.get(server).copied().unwrap_or(deadline);
                self.disputed.insert(*server, deadline);
            }
        }
    }

    /// The servers about which this director has disagreed with the replicated list for too long.
    pub fn lasting_disputes(&self, now: Instant) -> Vec<SocketAddr> {
        let lasting = self
            .disputed
            .iter()
            .filter(|(_, deadline)| now >= **deadline);
        lasting.map(|(server, _)| *server).collect()
    }

    /// The pause after an answer with this `ttl`. It is short while a server is missing, so that
    /// many answers decide whether the server leaves.
    pub fn lookup_interval(&self, ttl: Duration) -> Duration {
        if self.missing.is_empty() {
            ttl.clamp(MIN_LOOKUP_INTERVAL, MAX_LOOKUP_INTERVAL)
        } else {
            MIN_LOOKUP_INTERVAL
        }
    }
}

/// Decides which addresses a DNS name may give to a service.
///
/// This is stricter than the rule for an operator, because the name server is outside the cluster.
pub struct ServerFilter<'a> {
    service: &'a ServiceConfig,
    forwarding: Forwarding,
    vips: BTreeSet<IpAddr>,
    /// The broadcast addresses of the VIPs' subnets.
    broadcasts: BTreeSet<IpAddr>,
    /// Empty if the directors are meant to be real servers.
    directors: BTreeSet<IpAddr>,
}

impl<'a> ServerFilter<'a> {
    /// Creates the filter for a name of `service` whose servers use `forwarding`. `directors` has
    /// the addresses of all directors.
    pub fn new(
        config: &Config,
        service: &'a ServiceConfig,
        forwarding: Forwarding,
        mut directors: BTreeSet<IpAddr>,
    ) -> Self {
        let mut vips = config.vips();
        for key in config
            .standalone_services()
            .flat_map(|service| &service.listen)
        {
            if let ServiceKey::Address(_, endpoint) = key {
                vips.insert(endpoint.ip);
            }
        }

        // With NAT, an SRV record could expose any port of a director.
        let instance = service
            .vip
            .as_ref()
            .and_then(|vip| config.instances.get(vip));
        let allows_directors = instance.is_some_and(|it| it.localnode);
        if forwarding == Forwarding::Direct && allows_directors {
            directors.clear();
        }

        Self {
            service,
            forwarding,
            vips,
            broadcasts: list_broadcasts(config),
            directors,
        }
    }

    /// Returns the reason why `server` cannot be a real server as the error.
    pub fn check(&self, server: SocketAddr) -> Result<(), String> {
        let ip = server.ip();
        let cause = if let Err(cause) = self.service.check_server(server, self.forwarding) {
            &cause.to_string()
        } else if is_special_purpose(ip) {
            "it is a loopback, link-local or reserved address"
        } else if self.vips.contains(&ip) {
            "it is a VIP"
        } else if self.broadcasts.contains(&ip) {
            "it is a broadcast address"
        } else if self.directors.contains(&ip) {
            "it is a director, which needs `localnode` and direct routing"
        } else {
            return Ok(());
        };

        Err(format!("{server} cannot be used: {cause}"))
    }

    /// Returns the change that ends the drains of the refused servers of the DNS `name`, if there
    /// are any. A service would otherwise fall back on them.
    pub fn end_refused_drains(&self, name: &str, pool: &Pool) -> Option<PoolChange> {
        let mut until = None;
        let mut kept = BTreeSet::new();
        for (&server, drain) in &pool.draining {
            let is_from_name =
                matches!(&drain.former, Some((Source::Dns(former), _)) if former == name);
            if is_from_name && self.check(server).is_err() {
                until = until.max(Some(drain.since));
            } else {
                kept.insert(server);
            }
        }

        let draining = pool.draining.keys().copied();
        Some(PoolChange::FinishDrains {
            until: until?,
            kept,
            configured: draining.filter(|it| self.service.has_server(*it)).collect(),
        })
    }
}

fn list_broadcasts(config: &Config) -> BTreeSet<IpAddr> {
    let instances = config.instances.values();
    instances
        .flat_map(InstanceConfig::all_addresses)
        .filter(|net| has_broadcast(*net))
        .map(|net| net.broadcast())
        .collect()
}

/// Whether `ip` cannot identify another host in a network (RFC 6890).
fn is_special_purpose(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local() || ip.octets()[0] == 0,
        IpAddr::V6(ip) => {
            ip.is_loopback() || ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::resolve_config;
    use hamesh_state::pool::{Approval, ListedServer};

    fn list(ports: impl IntoIterator<Item = u16>) -> ServerList {
        let entry = ListedServer {
            weight: None,
            priority: 0,
            approval: Approval::default(),
        };
        let server = |port| (SocketAddr::from(([10, 0, 5, 1], port)), entry);
        ports.into_iter().map(server).collect()
    }

    fn answer(ports: &[u16], ttl: u64) -> CheckedAnswer {
        CheckedAnswer {
            servers: list(ports.iter().copied()),
            ttl: Duration::from_secs(ttl),
            defect: None,
        }
    }

    /// One director, and the replicated list.
    struct Director {
        start: Instant,
        history: AnswerHistory,
        current: ServerList,
    }

    impl Director {
        fn new(ports: impl IntoIterator<Item = u16>) -> Self {
            Self {
                start: Instant::now(),
                history: AnswerHistory::default(),
                current: list(ports),
            }
        }

        /// Commits the list that follows from `answer`, and returns its ports.
        fn publish(&mut self, second: u64, answer: &CheckedAnswer) -> Vec<u16> {
            let now = self.start + Duration::from_secs(second);
            self.current = self.history.record(now, &self.current, answer);
            self.current.keys().map(SocketAddr::port).collect()
        }

        /// Leaves the list to another director, and returns the ports of the lasting disputes.
        fn compare(&mut self, second: u64, answer: &CheckedAnswer) -> Vec<u16> {
            let now = self.start + Duration::from_secs(second);
            self.history.record(now, &self.current, answer);
            let disputes = self.history.lasting_disputes(now);
            disputes.iter().map(SocketAddr::port).collect()
        }
    }

    #[test]
    fn server_enters_at_once_and_leaves_after_the_hold_time() {
        let mut director = Director::new([1]);
        let moved = answer(&[2], 300);

        assert_eq!(director.publish(100, &moved), [1, 2]);
        assert_eq!(
            director.history.lookup_interval(moved.ttl),
            MIN_LOOKUP_INTERVAL
        );
        assert_eq!(director.publish(129, &moved), [1, 2]);
        assert_eq!(director.publish(130, &moved), [2]);

        director.publish(131, &moved);
        assert_eq!(
            director.history.lookup_interval(moved.ttl),
            MAX_LOOKUP_INTERVAL
        );
    }

    #[test]
    fn changing_parts_of_the_records_give_a_stable_list_and_no_dispute() {
        let parts = [[1, 2, 3], [2, 4, 6], [1, 3, 5], [4, 5, 6]].map(|ports| answer(&ports, 0));
        let mut proposer = Director::new([]);
        let mut other = Director::new(1..=6);

        for (second, part) in (0..200).zip(parts.iter().cycle()) {
            let ports = proposer.publish(second, part);
            assert!(second < 2 || ports == [1, 2, 3, 4, 5, 6], "{ports:?}");
            assert!(other.compare(second, part).is_empty());
        }
    }

    #[test]
    fn defective_answer_removes_no_server() {
        let mut director = Director::new([1]);
        let defective = CheckedAnswer {
            defect: Some("127.0.0.1:80 cannot be used".to_owned()),
            ..answer(&[2], 0)
        };

        director.publish(0, &defective);
        assert_eq!(director.publish(999, &defective), [1, 2]);
        assert_eq!(director.publish(1000, &answer(&[2], 0)), [1, 2]);
    }

    #[test]
    fn held_servers_give_way_in_a_full_list() {
        let mut director = Director::new(1..=1000);
        let ports = director.publish(0, &answer(&[2000], 0));
        assert_eq!(
            (ports.len(), ports.last()),
            (MAX_LISTED_SERVERS, Some(&2000))
        );
    }

    #[test]
    fn difference_is_reported_once_no_cache_explains_it() {
        for (ttl, reported_at) in [(0, 10), (60, 100), (3600, 340), (86_400, 40)] {
            let mut director = Director::new([1]);
            let own = answer(&[1, 2], ttl);

            director.compare(0, &own);
            assert!(director.compare(reported_at - 1, &own).is_empty(), "{ttl}");
            assert_eq!(director.compare(reported_at, &own), [2], "{ttl}");

            director.current = list([1, 2]);
            assert!(director.compare(reported_at + 1, &own).is_empty(), "{ttl}");
        }
    }

    #[test]
    fn server_that_only_another_director_resolves_is_reported() {
        let mut director = Director::new([1, 2]);
        let own = answer(&[1], 0);

        assert!(director.compare(0, &own).is_empty());
        assert!(director.compare(30, &own).is_empty());
        assert_eq!(director.compare(40, &own), [2]);
    }

    fn is_accepted(vip_options: &str, forwarding: &str, server: &str) -> bool {
        // With direct routing, the second server implies `localnode`.
        let config = resolve_config(&format!(
            "[vip.web]\ninterface = 'eth0'\nvrid = 1\naddresses = ['203.0.113.10/24']\n{vip_options}\n\
             [service.web]\nlisten = '203.0.113.10:80'\nforwarding = '{forwarding}'\n\
             server = [{{ address = '_web._tcp.example.org' }}, {{ address = '10.0.0.1:80' }}]\n\
             [service.standalone]\nlisten = '198.51.100.1:80'\nforwarding = 'direct'\n"
        ));
        let service = &config.services["web"];
        let forwarding = service.named_servers[0].settings.forwarding;

        let directors = [IpAddr::from([10, 0, 0, 1])].into();
        let filter = ServerFilter::new(&config, service, forwarding, directors);
        filter.check(server.parse().unwrap()).is_ok()
    }

    #[test]
    fn dns_cannot_name_a_vip_or_a_local_address() {
        for ip in [
            "127.0.53.53",
            "0.0.0.0",
            "0.1.2.3",
            "169.254.169.254",
            "224.0.0.1",
            "203.0.113.10",
            "203.0.113.255",
            "198.51.100.1",
            "[::1]",
            "[fe80::1]",
            "[::ffff:127.0.0.1]",
        ] {
            assert!(!is_accepted("", "tunnel", &format!("{ip}:80")), "{ip}");
        }

        assert!(is_accepted("", "tunnel", "10.0.5.1:80"));
        assert!(is_accepted("", "tunnel", "[2001:db8::1]:80"));
    }

    #[test]
    fn dns_names_a_director_only_with_localnode_and_direct_routing() {
        assert!(is_accepted("localnode = true", "direct", "10.0.0.1:80"));
        assert!(!is_accepted("localnode = true", "direct", "10.0.0.1:22"));
        assert!(!is_accepted("localnode = true", "nat", "10.0.0.1:22"));
        assert!(!is_accepted("", "direct", "10.0.0.1:80"));
    }
}
