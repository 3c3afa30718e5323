//! What `global_defs` says of IPVS.

use super::syntax::Statement;
use super::{argument, check_leaf, flag};
use crate::config::diagnostic::{Diagnostic, ParseContext};
use crate::config::group;
use crate::config::ipvs::{IpvsConfig, IpvsSyncConfig, IpvsTimeouts};
use std::time::Duration;

/// Of `global_defs`.
pub(super) const KNOWN: [&str; 4] = ["lvs_sync_daemon", "lvs_timeouts", "lvs_flush", "lvs_flush_on_stop"];

/// What `global_defs` says of IPVS.
#[derive(Default)]
pub(super) struct Globals {
    ipvs: IpvsConfig,
    /// Of `lvs_sync_daemon`, if it says one.
    id: Option<u8>,
}

impl Globals {
    pub fn read(&mut self, line: &Statement, log: &ParseContext) {
        check_leaf(line, &KNOWN, log);
        match line.keyword.text.as_str() {
            "lvs_flush" => self.ipvs.flush = flag(line, log),
            "lvs_timeouts" => self.ipvs.timeouts = timeouts(line, log),
            "lvs_sync_daemon" => {
                if let Some((sync, id)) = sync_daemon(line, log) {
                    (self.ipvs.sync, self.id) = (Some(sync), id);
                }
            }
            // What is ours is removed at a stop in any case, and nothing of anybody else.
            _ => {}
        }
    }

    /// `lvs_sync_daemon_interface IF` of an instance, as it was once said; the first one counts, and none beside `lvs_sync_daemon`.
    pub fn read_instance(&mut self, instance: &Statement, log: &ParseContext) {
        let lines = instance.block.iter().flatten();
        for line in lines.filter(|line| line.keyword.text == "lvs_sync_daemon_interface") {
            let (Some(interface), Some(name)) = (argument(line, log), instance.arguments.first()) else { continue };
            let vip = Some(name.text.clone());
            let sync =
                IpvsSyncConfig { interface: interface.value, vip, id: 0, maxlen: None, group: None, port: None, ttl: None };
            self.ipvs.sync.get_or_insert(sync);
        }
    }

    /// Without an id connections are told with that of the instance whose holder tells.
    pub fn build(self, groups: &[group::RawInstance]) -> IpvsConfig {
        let Self { mut ipvs, id } = self;
        if let Some(sync) = &mut ipvs.sync {
            let teller = groups.iter().find(|group| sync.vip.as_ref() == Some(&group.name.value));
            let vrid = teller.and_then(|group| group.vrid.as_ref()).map(|vrid| vrid.value);
            sync.id = id.or(vrid).unwrap_or(0);
        }
        ipvs
    }
}

/// `[tcp N] [tcpfin N] [udp N]`.
fn timeouts(line: &Statement, log: &ParseContext) -> IpvsTimeouts {
    let mut timeouts = IpvsTimeouts::default();
    for pair in line.arguments.chunks(2) {
        let time = pair.get(1).and_then(|word| word.text.parse().ok()).map(Duration::from_secs);
        match (pair[0].text.as_str(), time) {
            ("tcp", Some(time)) => timeouts.tcp = time,
            ("tcpfin", Some(time)) => timeouts.tcp_fin = time,
            ("udp", Some(time)) => timeouts.udp = time,
            _ => log.report(Diagnostic::error(&pair[0].place, "a timeout is `tcp`, `tcpfin` or `udp`, and whole seconds")),
        }
    }
    timeouts
}

/// `INTERFACE [[inst] INSTANCE] [[id] N] [maxlen N] [port N] [ttl N] [group IP]`, and the id, if there is one.
fn sync_daemon(line: &Statement, log: &ParseContext) -> Option<(IpvsSyncConfig, Option<u8>)> {
    const KEYS: [&str; 6] = ["inst", "id", "maxlen", "port", "ttl", "group"];
    let Some((interface, words)) = line.arguments.split_first() else {
        log.report(Diagnostic::error(&line.keyword.place, "`lvs_sync_daemon` needs an interface"));
        return None;
    };
    let (interface, vip) = (interface.text.clone(), None);
    let mut sync = IpvsSyncConfig { interface, vip, id: 0, maxlen: None, group: None, port: None, ttl: None };
    let mut id = None;
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let (key, value) = match word.text.as_str() {
            key if KEYS.contains(&key) => (key, words.next().map_or("", |value| value.text.as_str())),
            // As it was once said.
            value => (if sync.vip.is_none() { "inst" } else { "id" }, value),
        };
        let whole = match key {
            "inst" => {
                sync.vip = Some(value.to_owned()).filter(|name| !name.is_empty());
                sync.vip.is_some()
            }
            "id" => value.parse().map(|number| id = Some(number)).is_ok(),
            "maxlen" => value.parse().map(|longest| sync.maxlen = Some(longest)).is_ok(),
            "port" => value.parse().map(|port| sync.port = Some(port)).is_ok(),
            "ttl" => value.parse().map(|ttl| sync.ttl = Some(ttl)).is_ok(),
            _ => value.parse().map(|group| sync.group = Some(group)).is_ok(),
        };
        if !whole {
            log.report(Diagnostic::error(&word.place, format!("`{key}` has no value that fits")));
        }
    }
    Some((sync, id))
}
