//! `vrrp_script`, `vrrp_track_process`, and what an instance tracks: `track_script`, `track_interface`, `track_file`,
//! `track_process` and `track_bfd`, with keepalived's defaults.
//!
//! Two things differ. A script that cannot be run has failed, and is none that is well; and there is no shell.

use super::super::duration;
use super::super::track::{ArgumentMatch, UpDownDelays, LONGEST_DELAY, TrackProcess, TrackScript, Track, TrackTarget};
use super::checks::FileWeight;
use super::syntax::{Statement, Word, escape};
use super::{argument, bfd, block, check_leaf, unknown};
use crate::config::diagnostic::{Diagnostic, Spanned, ParseContext, Span, closest_match};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// What a weight changes at most, either way.
const HEAVIEST: i16 = 253;

/// The blocks that name what is tracked.
pub(super) const LISTS: [&str; 5] = ["track_interface", "track_script", "track_file", "track_process", "track_bfd"];

/// What only a shell understands.
const SHELL: [char; 9] = ['|', '&', ';', '<', '>', '$', '`', '*', '('];

/// A script, and what tracks of it inherit.
pub(super) struct Known {
    pub script: TrackScript,
    weight: i16,
    reverse: bool,
}

/// What the file names to be tracked, beside interfaces.
pub(super) struct Things {
    pub scripts: BTreeMap<String, Known>,
    /// Of each `track_file` its path and weight.
    pub files: BTreeMap<String, (PathBuf, FileWeight)>,
    pub bfd: BTreeMap<String, bfd::Known>,
    /// Of each `vrrp_track_process` what it is and its weight.
    pub processes: BTreeMap<String, Weighed>,
}

/// A process, and what tracks of it inherit.
type Weighed = (TrackProcess, (i16, bool));

/// Reads `vrrp_track_process NAME { ... }`.
pub(super) fn process(statement: &Statement, log: &ParseContext) -> Option<(String, Weighed)> {
    const KNOWN: [&str; 9] = [
        "process",
        "param_match",
        "weight",
        "quorum",
        "quorum_max",
        "delay",
        "fork_delay",
        "terminate_delay",
        "full_command",
    ];
    let name = argument(statement, log)?;
    let (mut command, mut arguments, mut weighed) = (None, None, (0, false));
    let (mut least, mut most, mut delays) = (1, None, UpDownDelays::default());
    let number = |line| super::lvs::number::<u32>(line, "a number of processes", log);
    let fits = |least: u32, most: Option<u32>, line: &Statement| {
        let fits = most.is_none_or(|most| least <= most);
        if !fits {
            let message = "`quorum` is more than `quorum_max`: this line does not count, as with keepalived";
            log.report(Diagnostic::warning(&line.keyword.place, message));
        }
        fits
    };
    for line in block(statement, log) {
        match line.keyword.text.as_str() {
            // keepalived takes its words as they are, with spaces in quoted ones.
            "process" => command = Some(line.arguments.iter().map(|word| word.text.clone()).collect::<Vec<_>>()),
            "param_match" => match line.arguments.first().map(|word| word.text.as_str()) {
                None => arguments = Some(ArgumentMatch::Exact),
                Some("initial") => arguments = Some(ArgumentMatch::Initial),
                Some("partial") => arguments = Some(ArgumentMatch::Partial),
                Some(_) => {
                    log.report(Diagnostic::error(
                        &line.keyword.place,
                        "`param_match` is initial, partial or nothing more",
                    ));
                }
            },
            "weight" => weighed = own_weight(line, log).unwrap_or(weighed),
            "quorum" => least = number(line).filter(|least| fits(*least, most, line)).unwrap_or(least),
            "quorum_max" => {
                most = number(line).filter(|most| (*most, least) == (0, 1) || fits(least, Some(*most), line)).or(most);
            }
            "delay" => delays = delay(line, log).map_or(delays, |delay| UpDownDelays { down: delay, up: delay }),
            "fork_delay" => delays.up = delay(line, log).unwrap_or(delays.up),
            "terminate_delay" => delays.down = delay(line, log).unwrap_or(delays.down),
            // A process goes by all of its names in any case.
            "full_command" => {}
            _ => unknown(&line.keyword, &KNOWN, log),
        }
        check_leaf(line, &KNOWN, log);
    }
    let Some(command) = command.filter(|words| !words.is_empty()) else {
        log.report(Diagnostic::error(&name.span, format!("`vrrp_track_process {}` needs `process`", name.value)));
        return None;
    };
    let usual = if command.len() > 1 { ArgumentMatch::Exact } else { ArgumentMatch::Any };
    let arguments = arguments.unwrap_or(usual);
    let least = if most == Some(0) { 0 } else { least };
    Some((name.value, (TrackProcess { command, arguments, min_count: least, max_count: most, delays }, weighed)))
}

fn delay(line: &Statement, log: &ParseContext) -> Option<Duration> {
    let Spanned { value, span: place } = argument(line, log)?;
    let delay = duration::seconds(&value);
    if let Err(reason) = &delay {
        let message = format!("`{}` is not a number of seconds: {reason}", line.keyword.text);
        log.report(Diagnostic::error(&place, message));
    }
    delay.ok()
}

/// Reads `vrrp_script NAME { ... }`. `user` is the `script_user` of the file.
pub(super) fn script(statement: &Statement, user: Option<&str>, log: &ParseContext) -> Option<(String, Known)> {
    const KNOWN: [&str; 8] = ["script", "interval", "timeout", "weight", "rise", "fall", "user", "init_fail"];
    let name = argument(statement, log)?;
    let (mut command, mut timeout) = (None, None);
    let mut weighed = (0, false);
    let mut script = TrackScript {
        command: Vec::new(),
        user: user.map(str::to_owned),
        interval: Duration::from_secs(1),
        timeout: Duration::ZERO,
        rise: 1,
        fall: 1,
        init_fail: false,
    };
    for line in block(statement, log) {
        match line.keyword.text.as_str() {
            "script" => command = Some(read_command(line, log)),
            "interval" => script.interval = time(line, log).unwrap_or(script.interval),
            "timeout" => timeout = time(line, log),
            "weight" => weighed = own_weight(line, log).unwrap_or(weighed),
            "rise" => script.rise = results(line, log),
            "fall" => script.fall = results(line, log),
            "user" => script.user = read_user(line, log),
            "init_fail" => script.init_fail = true,
            _ => unknown(&line.keyword, &KNOWN, log),
        }
        check_leaf(line, &KNOWN, log);
    }
    script.timeout = timeout.unwrap_or(script.interval);
    if script.user.is_none() {
        let warning = Diagnostic::warning(&name.span, format!("`vrrp_script {}` runs as hamesh does", name.value));
        log.report(warning.help("there is no user keepalived_script: set `user` or `script_user`"));
    }
    match command {
        // What is wrong was noted. It is there all the same for whoever tracks it.
        Some(command) => script.command = command.unwrap_or_default(),
        None => log.report(Diagnostic::error(&name.span, format!("`vrrp_script {}` needs `script`", name.value))),
    }
    let (weight, reverse) = weighed;
    Some((name.value, Known { script, weight, reverse }))
}

fn results(line: &Statement, log: &ParseContext) -> u32 {
    super::lvs::number(line, "a number of results", log).unwrap_or(1).max(1)
}

/// `script_user` and `user`.
pub(super) fn read_user(line: &Statement, log: &ParseContext) -> Option<String> {
    let user = user_of(&line.arguments);
    if user.is_none() {
        log.report(Diagnostic::error(&line.keyword.place, format!("`{}` needs a user", line.keyword.text)));
    }
    user
}

/// `USER [GROUP]`.
pub(super) fn user_of(words: &[Word]) -> Option<String> {
    match words {
        [] => None,
        [user] => Some(user.text.clone()),
        [user, group, ..] => Some(format!("{}:{}", user.text, group.text)),
    }
}

/// Reads one of [`LISTS`] of an instance or a sync group.
pub(super) fn list(statement: &Statement, things: &Things, tracks: &mut Vec<Track>, log: &ParseContext) {
    for line in block(statement, log) {
        let Some((what, inherited)) = tracked(&statement.keyword.text, &line.keyword, things, log) else { continue };
        let name = &line.keyword;
        let own = match &line.arguments[..] {
            [] => Some(inherited),
            [word, weighed @ ..] if word.text == "weight" => {
                let of_file = matches!(what, TrackTarget::File(_));
                weight(word, weighed, of_file, log).map(|(weight, reverse)| (weight, reverse.unwrap_or(inherited.1)))
            }
            [word, ..] => {
                unknown(word, &["weight"], log);
                None
            }
        };
        if line.block.is_some() {
            log.report(Diagnostic::error(&name.place, "what is tracked has no block"));
        }
        if tracks.iter().any(|earlier| earlier.target == what) {
            let message = format!("`{}` is tracked twice: the first counts, as with keepalived", name.text);
            log.report(Diagnostic::warning(&name.place, message));
            continue;
        }
        tracks.extend(own.map(|(weight, reverse)| Track { target: what, weight, reverse }));
    }
}

/// keepalived looks for what is tracked above the line that tracks it, and goes without what it finds below: there it never
/// counted, and here it does.
pub(super) fn warn_of_late(file: &[Statement], log: &ParseContext) {
    let defines = |list: &str, statement: &Statement, name: &str| {
        let kinds: &[&str] = match list {
            "track_script" => &["vrrp_script"],
            "track_process" => &["vrrp_track_process"],
            "track_bfd" => &["bfd_instance"],
            "track_file" => &["track_file", "vrrp_track_file"],
            _ => &[],
        };
        kinds.contains(&statement.keyword.text.as_str()) && statement.arguments.iter().any(|word| word.text == name)
    };
    for (at, statement) in file.iter().enumerate() {
        if !["vrrp_instance", "vrrp_sync_group"].contains(&statement.keyword.text.as_str()) {
            continue;
        }
        for list in statement.block.iter().flatten() {
            for name in list.block.iter().flatten().map(|line| &line.keyword) {
                let is_it = |other: &&Statement| defines(&list.keyword.text, other, &name.text);
                let (above, below) = file.split_at(at);
                if let Some(definition) = below.iter().find(is_it).filter(|_| !above.iter().any(|it| is_it(&it))) {
                    let message =
                        format!("`{}` counts here. keepalived went without it, as it stands below", name.text);
                    let warning = Diagnostic::warning(&name.place, message);
                    log.report(warning.related(&definition.keyword.place, "defined here"));
                }
            }
        }
    }
}

/// What a line names, and the weight that it has there.
fn tracked(list: &str, name: &Word, things: &Things, log: &ParseContext) -> Option<(TrackTarget, (i16, bool))> {
    let missing = |kind: &str, names: Vec<&str>| {
        let error = Diagnostic::error(&name.place, format!("there is no `{kind} {}`", name.text));
        log.report(error.did_you_mean(closest_match(&name.text, names)));
        None
    };
    match list {
        "track_interface" => Some((TrackTarget::Interface(name.text.clone()), (0, false))),
        "track_script" => match things.scripts.get(&name.text) {
            Some(known) => Some((TrackTarget::Script(name.text.clone()), (known.weight, known.reverse))),
            None => missing("vrrp_script", things.scripts.keys().map(String::as_str).collect()),
        },
        "track_process" => match things.processes.get(&name.text) {
            Some((process, weight)) => Some((TrackTarget::Process(process.clone()), *weight)),
            None => missing("vrrp_track_process", things.processes.keys().map(String::as_str).collect()),
        },
        "track_bfd" => match things.bfd.get(&name.text) {
            Some(known) if known.vrrp => Some((TrackTarget::Bfd(name.text.clone()), known.weight)),
            Some(_) => {
                let message = format!("`bfd_instance {}` is for checkers only", name.text);
                log.report(Diagnostic::error(&name.place, message).help("add `vrrp` to it, or take `checker` out"));
                None
            }
            None => missing("bfd_instance", things.bfd.keys().map(String::as_str).collect()),
        },
        _ => match things.files.get(&name.text) {
            Some((path, (weight, reverse))) => match i16::try_from(*weight).ok().and_then(|w| within(w, true)) {
                Some(weight) => Some((TrackTarget::File(path.clone()), (weight, *reverse))),
                None => {
                    let message = format!("the `weight` of `track_file {}` is not between -254 and 254", name.text);
                    log.report(Diagnostic::error(&name.place, message));
                    None
                }
            },
            None => missing("track_file", things.files.keys().map(String::as_str).collect()),
        },
    }
}

/// That of something that inherits none.
pub(super) fn own_weight(line: &Statement, log: &ParseContext) -> Option<(i16, bool)> {
    let (weight, reverse) = weight(&line.keyword, &line.arguments, false, log)?;
    Some((weight, reverse.unwrap_or(false)))
}

/// `W [reverse|noreverse]`.
fn weight(keyword: &Word, words: &[Word], of_file: bool, log: &ParseContext) -> Option<(i16, Option<bool>)> {
    let (number, reverse) = match words {
        [number] => (number, None),
        [number, word] if word.text == "reverse" => (number, Some(true)),
        [number, word] if word.text == "noreverse" => (number, Some(false)),
        [] => {
            log.report(Diagnostic::error(&keyword.place, "`weight` needs a value"));
            return None;
        }
        [_, word, ..] => {
            unknown(word, &["reverse", "noreverse"], log);
            return None;
        }
    };
    let value = number.text.parse().ok().and_then(|weight| within(weight, of_file));
    if value.is_none() {
        let most = HEAVIEST + i16::from(of_file);
        log.report(Diagnostic::error(&number.place, format!("`weight` must be between -{most} and {most}")));
    }
    Some((value?, reverse))
}

/// keepalived takes one more, which means the same but for files: there a 1 is FAULT by it.
fn within(weight: i16, of_file: bool) -> Option<i16> {
    let meant = if of_file { weight } else { weight.clamp(-HEAVIEST, HEAVIEST) };
    (-HEAVIEST - 1..=HEAVIEST + 1).contains(&weight).then_some(meant)
}

/// 0 is what it is when nothing is said.
fn time(line: &Statement, log: &ParseContext) -> Option<Duration> {
    let Spanned { value, span: place } = argument(line, log)?;
    let fault = match duration::seconds(&value) {
        Ok(Duration::ZERO) => return None,
        Ok(time) if time >= Duration::from_millis(10) => return Some(time),
        Ok(_) => "is below 10 ms".to_owned(),
        Err(reason) => format!("is not a number of seconds: {reason}"),
    };
    log.report(Diagnostic::error(&place, format!("`{}` {fault}", line.keyword.text)));
    None
}

/// Reads `interface_up_down_delays { NAME DOWN [UP] }`, in seconds.
pub(super) fn delays(statement: &Statement, log: &ParseContext) -> Vec<(String, UpDownDelays)> {
    let delay = |word: &Word| match duration::seconds(&word.text) {
        Ok(delay) if delay <= LONGEST_DELAY => Some(delay),
        Ok(_) | Err(_) => {
            log.report(Diagnostic::error(&word.place, "a delay of an interface is a number of seconds up to 255"));
            None
        }
    };
    let mut all = Vec::new();
    for line in block(statement, log) {
        match &line.arguments[..] {
            [down] => all.extend(delay(down).map(|down| (line.keyword.text.clone(), UpDownDelays { down, up: down }))),
            [down, up] => {
                let delays = delay(down).zip(delay(up)).map(|(down, up)| UpDownDelays { down, up });
                all.extend(delays.map(|delays| (line.keyword.text.clone(), delays)));
            }
            _ => log.report(Diagnostic::error(&line.keyword.place, "an interface has one delay down, and perhaps one up")),
        }
        if line.block.is_some() {
            log.report(Diagnostic::error(&line.keyword.place, "an interface has no block"));
        }
    }
    all
}

/// One quoted string, whose words may be quoted in turn.
pub(super) fn read_command(line: &Statement, log: &ParseContext) -> Option<Vec<String>> {
    let place = line.arguments.first().map_or(&line.keyword.place, |word| &word.place);
    let words = line.arguments.first().map_or(Some(Vec::new()), |word| split(&word.text, place, log))?;
    if let [_, more, ..] = &line.arguments[..] {
        let warning = Diagnostic::warning(&more.place, format!("it runs without `{}`, as with keepalived", more.text));
        log.report(warning.help("put the command and its arguments into quotes together"));
    }
    if words.is_empty() {
        log.report(Diagnostic::error(place, "`script` needs a command"));
        return None;
    }
    Some(words)
}

/// The words of a command, whose backslashes count once more than those of other lines, as with keepalived.
pub(super) fn split(text: &str, place: &Span, log: &ParseContext) -> Option<Vec<String>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let text: Vec<char> = text.chars().collect();
    let mut at = 0;
    while let Some(c) = text.get(at).copied() {
        at += 1;
        match (quote, c) {
            (_, '\\') => {
                let (escaped, length) = escape(|next| text.get(at + next).copied());
                word.get_or_insert_default().extend(escaped);
                at += length;
            }
            (Some(open), c) if c == open => quote = None,
            (None, '\'' | '"') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, c) if c.is_whitespace() => words.extend(word.take()),
            // Within a word it is a character, as of the address of a page.
            (None, c) if SHELL.contains(&c) && word.is_none() => {
                let error = Diagnostic::error(place, format!("`{c}` needs a shell, and scripts are run without one"));
                log.report(error.help("put the command into a file, or write /bin/sh -c '...'"));
                return None;
            }
            (_, c) => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        log.report(Diagnostic::error(place, "a quote in the command is not closed"));
        return None;
    }
    words.extend(word);
    Some(words)
}
