//! What a service wants in IPVS, given which of its servers are up and what people have ordered.

use crate::config::ServiceConfig;
use crate::config::{self, RealServerConfig};
use crate::model::ipvs;
use crate::notify::ServiceChange;
use hamesh_gossip::observation::TargetState;
use hamesh_raft::command::{Family, RealServerOverride};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

/// Why what is well is told to be down.
const SHUT: &str = "Shutting down";
/// A weight that grows does so in so many steps.
const STEPS: u32 = 20;

/// What is known of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ServerInput {
    /// `None` while nobody knows.
    pub(super) seen: Option<TargetState>,
    /// Its share, which a check may have changed.
    pub(super) weight: u32,
    /// What people want of it.
    pub(super) order: Option<RealServerOverride>,
}

/// A service's memory: whether it has its quorum, and since when its servers are what they are.
#[derive(Clone, Debug)]
pub(super) struct ServicePolicy {
    /// `None` before the first look.
    quorum: Option<bool>,
    /// Of its servers.
    courses: BTreeMap<SocketAddr, Course>,
}

/// A server's past.
#[derive(Clone, Copy, Debug)]
struct Course {
    up: bool,
    /// Somebody has looked at it.
    seen: bool,
    /// It came back, and its weight grows.
    back: Option<Duration>,
    /// It was ordered to drain.
    drained: Option<Duration>,
}

/// What follows from a look.
#[derive(Debug)]
pub(super) struct Conclusion {
    /// The service as IPVS is to have it, at each of its entrances.
    pub(super) table: ipvs::Table,
    /// What is to be told.
    pub(super) told: Vec<ServiceChange>,
    /// When time alone changes the table.
    pub(super) next: Option<Duration>,
}

impl ServicePolicy {
    pub(super) fn new() -> Self {
        Self { quorum: None, courses: BTreeMap::new() }
    }

    /// What an earlier run has left in IPVS: until somebody sees a server it is what it was there.
    pub(super) fn resume(&mut self, service: &ServiceConfig, left: &ipvs::Service) {
        for server in &service.servers {
            let there = left.servers.get(&server.address.into());
            let up = there.is_some_and(|there| there.weight > 0 || !server.inhibit_on_failure);
            self.courses.insert(server.address, Course { up, seen: true, back: None, drained: None });
        }
    }

    /// Forgets the servers that the service does not have any more.
    pub(super) fn keep(&mut self, service: &ServiceConfig) {
        let has: BTreeSet<SocketAddr> = service.servers.iter().map(|server| server.address).collect();
        self.courses.retain(|address, _| has.contains(address));
    }

    /// Whether so much of the service is up that it serves.
    pub(super) fn has_quorum(&self) -> bool {
        self.quorum.unwrap_or(true)
    }

    /// Whether a server is not served, as of the last look.
    pub(super) fn is_out(&self, server: &RealServerConfig) -> bool {
        self.courses.get(&server.address).is_some_and(|course| !course.up)
    }

    /// A server that nobody knows of is what it was; at first it is taken to be up, because it was not seen to fail, unless
    /// it is `alpha`.
    /// `looks` are at its servers, in their order; `now` is the time since the machine's start.
    pub(super) fn conclude(&mut self, now: Duration, name: &str, service: &ServiceConfig, looks: &[ServerInput]) -> Conclusion {
        let first = self.quorum.is_none();
        let mut told = self.follow(now, name, service, looks);
        let servers = || {
            let known = service.servers.iter().zip(looks);
            known.filter_map(|(server, look)| Some(((server, look), self.courses.get(&server.address)?)))
        };
        let in_service = || servers().filter(|((_, look), _)| !is_out(look));
        let up = || in_service().filter_map(|((_, look), course)| course.up.then_some(look));
        // Better to ask servers that look dead than none: when so many fail at once it is the look that is wrong.
        let spared = up().count() < service.min_up;
        let weight: u64 = up().map(|look| u64::from(full_weight(look))).sum();
        let (quorum, hysteresis) = (u64::from(service.quorum), u64::from(service.hysteresis));
        let before = self.has_quorum();
        let has = spared || if before { weight + hysteresis >= quorum } else { weight >= quorum + hysteresis };
        // As keepalived, which begins without one: what announces a service waits for this word.
        let news = if first { has || service.sorry_server.is_some() } else { has != before };
        if news {
            let word = match (first, has) {
                (true, true) => "Starting with quorum up",
                (true, false) => "Starting with quorum down",
                (false, true) => "Gained quorum",
                (false, false) => "Lost quorum",
            };
            let bounds = if has { quorum + hysteresis } else { quorum.saturating_sub(hysteresis) };
            told.push(of_service(name, service, has, || {
                // So written whatever the bounds, as by keepalived.
                format!("{word} {quorum}+{hysteresis}={bounds} <= {weight}")
            }));
        }
        let mut wanted = BTreeMap::new();
        let mut next: Option<Duration> = None;
        let sorry = service.sorry_server.filter(|_| !has || service.sorry_server_inhibit);
        // Whoever is new goes to the sorry server then, and of the others stay those with connections that go on.
        let shut = sorry.is_some() && !has;
        for ((server, look), course) in servers() {
            let mut at = |time: Duration| next = Some(next.map_or(time, |next| next.min(time)));
            let weight = match (look.order, course.drained, service.drain) {
                (Some(RealServerOverride::Disable), ..) => continue,
                // New ones of its clients would still come.
                (_, Some(_), _)
                    if !spared && !course.up && !server.inhibit_on_failure && service.persistence.is_some() =>
                {
                    continue;
                }
                (_, Some(since), Some(time)) if now >= since + time => continue,
                (_, Some(since), time) => {
                    time.into_iter().for_each(|time| at(since + time));
                    0
                }
                (_, None, _) if (shut || !spared && !course.up) && server.inhibit_on_failure => 0,
                (_, None, _) if shut || !spared && !course.up => continue,
                (_, None, _) => match course.back.filter(|back| now < *back + service.slow_start) {
                    Some(back) => {
                        at(now + service.slow_start / STEPS);
                        grown(full_weight(look), now.saturating_sub(back), service.slow_start)
                    }
                    None => full_weight(look),
                },
            };
            let RealServerConfig { forwarding, upper_threshold: upper, lower_threshold: lower, .. } = *server;
            wanted.insert(server.address.into(), ipvs::Server { forwarding, weight, upper_threshold: upper, lower_threshold: lower });
        }
        if let Some((sorry, forwarding)) = sorry {
            let with = ipvs::Server::new(forwarding, u32::from(!has));
            // It may be one of the others, which counts while there is a quorum.
            let there = wanted.entry(sorry.into()).or_insert(with);
            if !has {
                *there = with;
            }
        }
        self.quorum = Some(has);
        Conclusion { table: table(service, &wanted), told, next }
    }

    /// What is told of a service that ends, as if all that is up went down.
    pub(super) fn farewell(&self, name: &str, service: &ServiceConfig) -> Vec<ServiceChange> {
        let quorum = self.has_quorum().then(|| of_service(name, service, false, || SHUT.to_owned()));
        self.without(name, service, &[]).into_iter().chain(quorum).collect()
    }

    /// The same of those of its servers that are not among `left`.
    pub(super) fn without(&self, name: &str, service: &ServiceConfig, left: &[RealServerConfig]) -> Vec<ServiceChange> {
        let is_up = |server: &&RealServerConfig| self.courses.get(&server.address).is_some_and(|course| course.up);
        let goes = |server: &&RealServerConfig| !left.iter().any(|other| other.address == server.address);
        let gone = service.servers.iter().filter(goes).filter(is_up);
        gone.map(|server| of_server(name, service, server, false, SHUT)).collect()
    }

    /// Takes down what has changed for each server, and returns what is to be told of it.
    fn follow(&mut self, now: Duration, name: &str, service: &ServiceConfig, looks: &[ServerInput]) -> Vec<ServiceChange> {
        let mut told = Vec::new();
        for (server, look) in service.servers.iter().zip(looks) {
            let seen = look.seen.map(|seen| seen == TargetState::Up);
            let new = || Course { up: seen.unwrap_or(!server.alpha), seen: false, back: None, drained: None };
            let course = self.courses.entry(server.address).or_insert_with(new);
            // Where nothing is asked any more nothing is known to be wrong.
            let up = seen.unwrap_or(if server.checks.is_empty() { !server.alpha } else { course.up });
            let changes = up != course.up;
            if changes {
                course.up = up;
                course.back = up.then_some(now);
            }
            // The first look tells of what is down, and of what was until then, as with keepalived.
            let first = seen.is_some() && !course.seen;
            course.seen |= seen.is_some();
            if changes || first && (server.alpha || !up) {
                let text = if up { "CHECK succeed on service" } else { "CHECK failed on service" };
                told.push(of_server(name, service, server, up, text));
            }
            match (look.order == Some(RealServerOverride::Drain), course.drained) {
                (true, None) => course.drained = Some(now),
                (false, Some(_)) => (course.drained, course.back) = (None, Some(now)),
                (true, Some(_)) | (false, None) => {}
            }
        }
        told
    }
}

fn of_service(name: &str, service: &ServiceConfig, up: bool, text: impl FnOnce() -> String) -> ServiceChange {
    let script = if up { &service.quorum_up } else { &service.quorum_down };
    let mail = service.mail.then(text);
    ServiceChange { service: service.keepalived_name(name), server: None, up, script: script.clone(), mail }
}

fn of_server(name: &str, service: &ServiceConfig, server: &RealServerConfig, up: bool, text: &str) -> ServiceChange {
    let script = if up { &server.notify_up } else { &server.notify_down };
    let title = config::keepalived_endpoint(service.protocol, server.address.ip(), server.address.port());
    let mail = server.mail.then(|| text.to_owned());
    ServiceChange { service: service.keepalived_name(name), server: Some(title), up, script: script.clone(), mail }
}

/// By somebody's order it is none that serves.
fn is_out(look: &ServerInput) -> bool {
    matches!(look.order, Some(RealServerOverride::Disable | RealServerOverride::Drain))
}

fn full_weight(look: &ServerInput) -> u32 {
    match look.order {
        Some(RealServerOverride::Weight(weight)) => weight.min(ipvs::MAX_WEIGHT),
        Some(RealServerOverride::Drain | RealServerOverride::Disable) | None => look.weight,
    }
}

/// The part of a weight that a server has so long after it came back; at least 1, unless it is 0.
fn grown(weight: u32, elapsed: Duration, whole: Duration) -> u32 {
    let part = u128::from(weight) * elapsed.as_nanos() / whole.as_nanos().max(1);
    u32::try_from(part).unwrap_or(weight).max(1).min(weight)
}

fn table(service: &ServiceConfig, servers: &BTreeMap<ipvs::Endpoint, ipvs::Server>) -> ipvs::Table {
    let entrance = |key: &ipvs::ServiceKey| {
        let settings = settings(service, key.family());
        (*key, ipvs::Service { settings, servers: servers.clone() })
    };
    service.listen.iter().map(entrance).collect()
}

/// What IPVS is to do at an entrance of this family.
fn settings(service: &ServiceConfig, family: Family) -> ipvs::Settings {
    let finest = ipvs::Granularity::single_address(family);
    let granularity = service.granularity.unwrap_or(finest);
    let engine = service.engine.map(str::to_owned);
    let persistence = service.persistence.map(|timeout| ipvs::Persistence { timeout, granularity, engine });
    let (flags, one_packet) = (service.flags, service.one_packet);
    ipvs::Settings { scheduler: service.scheduler.to_owned(), flags, one_packet, persistence }
}

#[cfg(test)]
mod tests;
