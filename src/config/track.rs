//! What a VIP group's priority depends on beside its servers: `[track_script.NAME]`, and `vip.NAME.track`.

use super::bfd;
use super::diagnostic::{Diagnostic, Spanned, ParseContext};
use super::reader::{Section, Value};
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

/// The largest weight, either way; keepalived's.
const HEAVIEST: i16 = 253;
/// When none is given; keepalived's.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);

/// A program that says by its exit status whether this node is well: 0 is yes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackScript {
    /// An absolute path, or a name to look for in `PATH`, and its arguments; there is no shell.
    pub command: Vec<String>,
    /// Whom it runs as; `None`: as hamesh does.
    pub user: Option<String>,
    /// Between the beginnings of two runs; at least 10 ms.
    pub interval: Duration,
    /// A run that takes longer is ended and has failed.
    pub timeout: Duration,
    /// Successes in a row that make it up; at least 1.
    pub rise: u32,
    /// Failures in a row that make it down; at least 1.
    pub fall: u32,
    /// It is down until it has succeeded `rise` times.
    pub init_fail: bool,
}

/// What a VIP group depends on, and how much.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Track {
    /// What is looked at.
    pub target: TrackTarget,
    /// -253 to 253. 0: FAULT while it is down. Positive: added while it is up; negative: while it is down. Of a file: its
    /// number is multiplied by it.
    pub weight: i16,
    /// The other way round: the weight's sign, or with 0 what counts as down.
    pub reverse: bool,
}

impl Track {
    /// What keepalived leaves of it where weights do not count: in most sync groups, and to an `owner`.
    pub(super) fn unweighted(mut self, owner: bool) -> Option<Self> {
        let stays = match self.target {
            _ if self.weight == 0 => true,
            // Forgotten there; of an interface, though its log says otherwise.
            TrackTarget::Process(_) => return Some(self),
            TrackTarget::Interface(_) if !owner => return Some(self),
            TrackTarget::Interface(_) => false,
            // 1 is what it has when nothing is said.
            TrackTarget::File(_) => self.weight == 1,
            TrackTarget::Script(_) | TrackTarget::Bfd(_) => false,
        };
        self.weight = 0;
        stays.then_some(self)
    }
}

/// What can be looked at.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrackTarget {
    /// Up and with carrier.
    Interface(String),
    /// `[track_script.NAME]`.
    Script(String),
    /// A file that holds a number. One that is not there, or holds none, counts as 0; an empty one, which may be half written, after 5 s.
    File(PathBuf),
    /// `[bfd.NAME]`: its neighbour is heard.
    Bfd(String),
    /// So many processes run as there are to.
    Process(TrackProcess),
}

/// A program, and how many of its processes are to run on this machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TrackProcess {
    /// Its name, or its path as it was started with, and its arguments.
    pub command: Vec<String>,
    /// Which of its processes count.
    pub arguments: ArgumentMatch,
    /// So many at least.
    pub min_count: u32,
    /// So many at most.
    pub max_count: Option<u32>,
    /// How long it must be otherwise to count.
    pub delays: UpDownDelays,
}

impl fmt::Display for TrackProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.command.join(" "))
    }
}

/// What the arguments of a process are compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ArgumentMatch {
    /// Nothing.
    Any,
    /// These, and no more.
    Exact,
    /// These, the last may go on, and there may be more.
    Initial,
    /// These, and more behind them.
    Partial,
}

/// In keepalived's words, but for the first two.
pub(super) const ARGUMENTS: [(&str, ArgumentMatch); 4] = [
    ("any", ArgumentMatch::Any),
    ("exact", ArgumentMatch::Exact),
    ("initial", ArgumentMatch::Initial),
    ("partial", ArgumentMatch::Partial),
];

/// How long a change of an interface, or of a process, must last to count; of an interface at most 255 s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UpDownDelays {
    /// Of one that loses its carrier, or is set down.
    pub down: Duration,
    /// Of one that comes back.
    pub up: Duration,
}

/// The longest; keepalived's.
pub(super) const LONGEST_DELAY: Duration = Duration::from_secs(255);

/// Reads `[interface.NAME]`.
pub(super) fn read_delays(section: Section<'_>, log: &ParseContext) -> Option<UpDownDelays> {
    let delay = |value: Value<'_>| {
        let delay = value.duration()?;
        if delay.value > LONGEST_DELAY {
            log.report(Diagnostic::error(&delay.span, "a delay of an interface is at most 255s"));
        }
        Some(delay.value)
    };
    let down = section.required("down_delay").and_then(delay);
    let up = section.get("up_delay").and_then(delay);
    section.close();
    Some(UpDownDelays { down: down?, up: up.or(down)? })
}

/// What the file names to be tracked.
pub(super) struct Things {
    pub scripts: BTreeMap<String, TrackScript>,
    pub bfd: BTreeMap<String, bfd::BfdConfig>,
}

/// Reads `[track_script.NAME]`.
pub(super) fn read_script(section: Section<'_>, log: &ParseContext) -> Option<TrackScript> {
    let command = section.required("command").and_then(|value| read_command(value, log));
    let user = section.get("user").and_then(Value::string).map(|user| user.value);
    let interval = section.get("interval").and_then(Value::duration);
    let timeout = section.get("timeout").and_then(Value::duration);
    for time in [&interval, &timeout].into_iter().flatten().filter(|time| time.value < Duration::from_millis(10)) {
        log.report(Diagnostic::error(&time.span, "a script cannot be run more often than every 10ms"));
    }
    let interval = interval.map_or(DEFAULT_INTERVAL, |interval| interval.value);
    let count = |key| section.get(key).and_then(|value| value.integer(1..=u32::MAX)).map_or(1, |count| count.value);
    let script = TrackScript {
        command: command.unwrap_or_default(),
        user,
        interval,
        timeout: timeout.map_or(interval, |timeout| timeout.value),
        rise: count("rise"),
        fall: count("fall"),
        init_fail: section.get("init_fail").and_then(Value::boolean).is_some_and(|value| value.value),
    };
    section.close();
    Some(script).filter(|script| !script.command.is_empty())
}

pub(super) fn read_command(value: Value<'_>, log: &ParseContext) -> Option<Vec<String>> {
    let place = value.place.clone();
    let words: Vec<String> = value.list()?.into_iter().filter_map(Value::string).map(|word| word.value).collect();
    // Where it is run from is nobody's business: a path is absolute, or there is none.
    if !words.first().is_some_and(|program| program.starts_with('/') || !program.is_empty() && !program.contains('/')) {
        let error =
            Diagnostic::error(&place, "a command begins with the absolute path of a program, or its name in `PATH`");
        log.report(error.help("it is run without a shell: for example [\"/usr/bin/pgrep\", \"-x\", \"haproxy\"]"));
        return None;
    }
    Some(words)
}

/// Reads `vip.NAME.track`.
pub(super) fn read_list(value: Value<'_>, things: &Things, log: &ParseContext) -> Vec<Track> {
    let mut tracks: Vec<Track> = Vec::new();
    for item in value.list().unwrap_or_default() {
        let place = item.place.clone();
        let Some(track) = item.table().and_then(|section| read_one(section, things, log)) else { continue };
        if tracks.iter().any(|earlier| earlier.target == track.target) {
            log.report(Diagnostic::error(&place, "this is tracked twice"));
        }
        tracks.push(track);
    }
    tracks
}

/// `process = "NAME"` or `["NAME", "ARGUMENT"]`, with `arguments`, `least`, `most`, `up_delay` and `down_delay` beside it.
fn read_process(value: Value<'_>, section: &Section<'_>, log: &ParseContext) -> Option<TrackTarget> {
    let place = value.place.clone();
    let command: Vec<String> = if value.is_list() {
        value.list()?.into_iter().filter_map(|word| Some(word.string()?.value)).collect()
    } else {
        vec![value.string()?.value]
    };
    if command.first().is_none_or(String::is_empty) {
        log.report(Diagnostic::error(&place, "a process has a name"));
        return None;
    }
    let usual = if command.len() > 1 { ArgumentMatch::Exact } else { ArgumentMatch::Any };
    let arguments = section.get("arguments").and_then(|value| value.choice(&ARGUMENTS));
    let number = |key| section.get(key).and_then(|value| value.integer(0..=u32::MAX));
    let delay = |key| section.get(key).and_then(Value::duration).map(|delay| delay.value).unwrap_or_default();
    let (least, most) = (number("least").map_or(1, |least| least.value), number("most"));
    if let Some(most) = most.as_ref().filter(|most| most.value > 0 && most.value < least) {
        log.report(Diagnostic::error(&most.span, "`most` is less than `least`"));
    }
    let most = most.map(|most| most.value);
    Some(TrackTarget::Process(TrackProcess {
        command,
        arguments: arguments.map_or(usual, |arguments| arguments.value),
        // None at most: one is one too many.
        min_count: if most == Some(0) { 0 } else { least },
        max_count: most,
        delays: UpDownDelays { down: delay("down_delay"), up: delay("up_delay") },
    }))
}

fn read_one(section: Section<'_>, things: &Things, log: &ParseContext) -> Option<Track> {
    let place = section.place().clone();
    let file = section.get("file").and_then(Value::string);
    // A 1 in a file is to be able to mean FAULT.
    let heaviest = HEAVIEST + i16::from(file.is_some());
    let weight = section.get("weight").and_then(|value| value.integer(-heaviest..=heaviest));
    let reverse = section.get("reverse").and_then(Value::boolean).is_some_and(|value| value.value);
    let interface = section.get("interface").and_then(Value::string).map(|name| TrackTarget::Interface(name.value));
    let script = section.get("script").and_then(Value::string);
    let scripts = &things.scripts;
    let unknown = script.as_ref().filter(|name| !scripts.contains_key(&name.value));
    if let Some(Spanned { value: name, span: place }) = unknown {
        let error = Diagnostic::error(place, format!("there is no section [track_script.{name}]"));
        log.report(error.did_you_mean(super::diagnostic::closest_match(name, scripts.keys().map(String::as_str))));
    }
    let script = script.map(|name| TrackTarget::Script(name.value));
    let file = file.map(|file| TrackTarget::File(file.span.file.resolve(&file.value)));
    let session = section.get("bfd").and_then(Value::string);
    if let Some(name) = &session {
        bfd::is_known(name, &things.bfd, log);
    }
    let session = session.map(|name| TrackTarget::Bfd(name.value));
    let process = section.get("process").and_then(|value| read_process(value, &section, log));
    section.close();
    // keepalived's defaults.
    let default = i16::from(file.is_some());
    let mut named = [interface, script, file, session, process].into_iter().flatten();
    let (Some(what), None) = (named.next(), named.next()) else {
        let error = Diagnostic::error(&place, "an entry of `track` names one thing");
        log.report(error.help(
            "{ interface = \"eth1\" }, { script = \"NAME\" }, { bfd = \"NAME\" }, { process = \"haproxy\" } or { file = \"/run/maintenance\" }",
        ));
        return None;
    };
    Some(Track { target: what, weight: weight.map_or(default, |weight| weight.value), reverse })
}
