//! Reads `track` lists, `[track_script.NAME]` and `[interface.NAME]`.

use super::notify::{read_command, read_script_duration};
use super::reader::{Section, Value};
use crate::config::diagnostic::{Diagnostic, Spanned};
use crate::config::raw::{RawBfd, RawConfig};
use crate::config::schema::{
    ArgumentMatch, MAX_INTERFACE_DELAY, ScriptCommand, Track, TrackProcess, TrackScript, TrackTarget, UpDownDelays,
};
use crate::config::syntax::ARGUMENT_MATCHES;
use std::time::Duration;

pub fn read_interface_delays(section: &Section<'_>) -> Option<UpDownDelays> {
    let read_delay = |key| section.duration_up_to(key, MAX_INTERFACE_DELAY);
    let up = read_delay("up_delay");
    let down = section.required("down_delay").and(read_delay("down_delay"))?;
    Some(UpDownDelays { down, up: up.unwrap_or(down) })
}

pub fn read_track_script(section: &Section<'_>) -> Option<TrackScript> {
    let interval = read_script_duration(section, "interval").unwrap_or(Duration::from_secs(1));
    let timeout = read_script_duration(section, "timeout").unwrap_or(interval);
    let [rise, fall] = ["rise", "fall"].map(|key| section.integer(key, 1..=u32::MAX).unwrap_or(1));
    let init_fail = section.flag("init_fail");
    let ScriptCommand { argv: command, user } = read_command(section)?;
    Some(TrackScript { command, user, interval, timeout, rise, fall, init_fail })
}

/// Reads the `track` key. `globals` provides the scripts and BFD sessions that it can refer to.
pub fn read_track_list(parent: &Section<'_>, globals: &RawConfig) -> Vec<Track> {
    let mut tracks: Vec<Track> = Vec::new();
    for item in parent.list("track") {
        let span = item.span.clone();
        let Some(track) = item.read_table(|section| read_track(section, globals)) else { continue };
        if tracks.iter().any(|earlier| earlier.target == track.target) {
            parent.cx.error(&span, "duplicate entry in `track`");
        }
        tracks.push(track);
    }
    tracks
}

fn read_track(section: &Section<'_>, globals: &RawConfig) -> Option<Track> {
    let file = section.path("file");
    // These are keepalived's values. A file's weight can be -254, so that the value 1 can cause FAULT.
    let (default_weight, max_weight) = if file.is_some() { (1, 254) } else { (0, 253) };
    let weight = section.integer("weight", -max_weight..=max_weight).unwrap_or(default_weight);
    let reverse = section.flag("reverse");
    let targets = [
        section.string("interface").map(TrackTarget::Interface),
        read_reference(section, "script", "track_script", globals.scripts.keys()).map(TrackTarget::Script),
        file.map(TrackTarget::File),
        read_bfd_reference(section, &globals.bfd).map(TrackTarget::Bfd),
        read_process(section).map(TrackTarget::Process),
    ];
    let mut targets = targets.into_iter().flatten();
    let (Some(target), None) = (targets.next(), targets.next()) else {
        section.error("a `track` entry needs exactly one of `interface`, `script`, `file`, `bfd` and `process`");
        return None;
    };
    Some(Track { target, weight, reverse })
}

/// Reads `bfd = "NAME"`.
pub fn read_bfd_reference(section: &Section<'_>, sessions: &[RawBfd]) -> Option<String> {
    read_reference(section, "bfd", "bfd", sessions.iter().map(|session| &session.name.value))
}

/// Reads `key = "NAME"`, and checks that `[target_section.NAME]` is among the `defined` names.
fn read_reference<'a>(
    section: &Section<'_>,
    key: &'static str,
    target_section: &str,
    defined: impl Iterator<Item = &'a String> + Clone,
) -> Option<String> {
    let Spanned { value: name, span } = section.get(key)?.string()?;
    if !defined.clone().any(|defined| *defined == name) {
        let error = Diagnostic::error(&span, format!("there is no section [{target_section}.{name}]"));
        section.cx.report(error.did_you_mean(&name, defined.map(String::as_str)));
    }
    Some(name)
}

/// Reads `process = "NAME"` or `process = ["NAME", "ARGUMENT"]`, and the keys that are only valid with it.
fn read_process(section: &Section<'_>) -> Option<TrackProcess> {
    let process = section.get("process")?;
    let span = process.span.clone();
    let words = if process.is_list() { process.list()? } else { vec![process] };
    let command: Vec<String> = words.into_iter().filter_map(Value::string).map(|word| word.value).collect();
    if command.first().is_none_or(String::is_empty) {
        section.cx.error(&span, "`process` needs a process name");
    }
    let min_count = section.integer("min_count", 0..=u32::MAX).unwrap_or(1);
    let max_count = section.get("max_count").and_then(|value| value.integer(0..=u32::MAX));
    if let Some(max_count) = max_count.as_ref().filter(|max_count| (1..min_count).contains(&max_count.value)) {
        section.cx.error(&max_count.span, "`max_count` is less than `min_count`");
    }
    let max_count = max_count.map(|count| count.value);
    let default_match = if command.len() > 1 { ArgumentMatch::Exact } else { ArgumentMatch::Any };
    let [down, up] = ["down_delay", "up_delay"].map(|key| section.duration(key).unwrap_or_default());
    Some(TrackProcess {
        command,
        arguments: section.choice("arguments", &ARGUMENT_MATCHES).unwrap_or(default_match),
        // A maximum of 0 means that the process must not run.
        min_count: if max_count == Some(0) { 0 } else { min_count },
        max_count,
        delays: UpDownDelays { down, up },
    })
}
