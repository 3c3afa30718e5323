//! Logs the VRRP transitions to syslog, with keepalived's tag and facility.

use crate::cli::client::Client;
use anyhow::Result;
use hamesh_admin::api::routes::{RouterList, RouterState};
use hamesh_config::AdminConfig;
use hamesh_model::event::{EventKind, Subject};
use hamesh_model::text::single_line;
use hamesh_node::host::keepalived::Keepalived;
use hamesh_node::host::notify::transition_log;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixDatagram;
use std::{process, thread};

const SYSLOG_SOCKET: &str = "/dev/log";
/// The tag of keepalived's VRRP process.
const TAG: &str = "Keepalived_vrrp";

/// Whether the log already has the states at the start of this process.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CurrentStates {
    New,
    Logged,
}

/// Logs the current states if they are new, and starts a thread that logs each later transition.
///
/// hamesh starts before this unit, so a node that is in service has already entered some states.
pub fn start(admin: &AdminConfig, client: &Client, current: CurrentStates) -> Result<()> {
    let facility = parse_facility(Keepalived::of_unit().log_facility.as_deref());
    let transitions = BufReader::new(transition_log::open_reader(admin)?);
    let mut lines = current_lines(client.get("/v1/routers").unwrap_or_default());

    let mut states = LoggedStates::default();
    if current == CurrentStates::Logged {
        for line in lines.drain(..) {
            states.record(&line);
        }
    }

    thread::spawn(move || {
        let later = transitions.lines().map_while(Result::ok);
        for line in lines.into_iter().chain(later) {
            if states.record(&line) {
                log(facility, &single_line(&line));
            }
        }
    });
    Ok(())
}

/// The last line for each instance and sync group. A daemon that restarts repeats it.
#[derive(Default)]
struct LoggedStates(BTreeMap<String, String>);

impl LoggedStates {
    /// Returns whether `line` is a transition.
    fn record(&mut self, line: &str) -> bool {
        let (subject, state) = line.rsplit_once(')').unwrap_or(("", line));
        let previous = self.0.insert(subject.to_owned(), state.to_owned());
        previous.is_none_or(|previous| previous != state)
    }
}

fn current_lines(routers: RouterList) -> Vec<String> {
    let instances = routers.instances.into_iter();
    let instances = instances.map(|it| (Subject::Instance(it.name), it.state));
    let groups = routers.sync_groups.into_iter();
    let groups = groups.map(|it| (Subject::SyncGroup(it.name), it.state));

    let mut lines = Vec::new();
    for (subject, state) in instances.chain(groups) {
        let kind = match state {
            RouterState::Init => continue,
            RouterState::Backup => EventKind::Backup,
            RouterState::Master => EventKind::Master,
            RouterState::Fault => EventKind::Fault,
        };
        lines.extend(transition_log::format_line(&subject, kind));
    }
    lines
}

/// Sends `line` as syslog(3) does. Without a syslog socket, it goes to the unit's own output.
fn log(facility: i32, line: &str) {
    let priority = facility | libc::LOG_INFO;
    let message = format!("<{priority}>{TAG}[{}]: {line}", process::id());

    let socket = UnixDatagram::unbound();
    let sent = socket.and_then(|socket| socket.send_to(message.as_bytes(), SYSLOG_SOCKET));
    if sent.is_err() {
        eprintln!("{line}");
    }
}

/// Parses the value of `--log-facility`: `0` to `7`, `local0` to `local7`, `user` or `daemon`.
fn parse_facility(option: Option<&str>) -> i32 {
    let name = option.unwrap_or_default();
    match name.trim_start_matches("local").parse() {
        Ok(number @ 0..=7) => libc::LOG_LOCAL0 + number * (libc::LOG_LOCAL1 - libc::LOG_LOCAL0),
        _ if name == "user" => libc::LOG_USER,
        _ => libc::LOG_DAEMON,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_state_is_no_transition() {
        let mut states = LoggedStates::default();
        for (name, kind, expected) in [
            ("a", EventKind::Backup, true),
            ("b", EventKind::Backup, true),
            ("a", EventKind::Backup, false),
            ("a", EventKind::Master, true),
            ("a", EventKind::Backup, true),
        ] {
            let line = transition_log::format_line(&Subject::Instance(name.into()), kind);
            assert_eq!(states.record(&line.unwrap()), expected, "{name} {kind}");
        }
    }

    #[test]
    fn facility_follows_the_option_of_keepalived() {
        assert_eq!(parse_facility(None), libc::LOG_DAEMON);
        assert_eq!(parse_facility(Some("0")), libc::LOG_LOCAL0);
        assert_eq!(parse_facility(Some("local7")), libc::LOG_LOCAL7);
        assert_eq!(parse_facility(Some("user")), libc::LOG_USER);
    }
}
