//! The `track_*` lists of instances and sync groups, and `interface_up_down_delays`.

use crate::diagnostic::{Diagnostic, ParseContext, Span};
use crate::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::keepalived::lexer::{Statement, Word};
use crate::keepalived::trackers::{BfdUsers, MAX_PRIORITY_WEIGHT, Trackers, Weight};
use crate::keepalived::value;
use crate::schema::{MAX_INTERFACE_DELAY, Track, TrackTarget, UpDownDelays};
use std::collections::BTreeMap;
use std::time::Duration;

/// The largest weight of anything but a file. It already spans all priorities, and only for a file
/// does 254 behave differently, by causing FAULT.
const MAX_EFFECTIVE_WEIGHT: i32 = 253;

pub(super) const KEYWORDS: KeywordSet =
    KeywordSet("track_interface track_script track_file track_process track_bfd");

/// Parses a block with one of [`KEYWORDS`]. Its lines have the form
/// `NAME [weight N [reverse|noreverse]]`.
pub(super) fn parse_list(
    list: &Statement,
    trackers: &Trackers,
    tracks: &mut Vec<Track>,
    cx: &ParseContext,
) {
    for line in list.children() {
        let Some((target, inherited)) = resolve_target(list.keyword(), &line.head, trackers, cx)
        else {
            continue;
        };
        let weight = parse_weight(&line.arguments, inherited, cx);

        if tracks.iter().any(|track| track.target == target) {
            value::warn_duplicate(line, line.keyword(), cx);
        } else if let Some(Weight { value, reverse }) = weight {
            let max = if matches!(target, TrackTarget::File(_)) {
                MAX_PRIORITY_WEIGHT
            } else {
                MAX_EFFECTIVE_WEIGHT
            };
            let weight = i16::try_from(value.clamp(-max, max)).expect("the weight was clamped");
            tracks.push(Track {
                target,
                weight,
                reverse,
                is_role: false,
            });
        }
    }
}

/// Parses the arguments after a name. Returns `None` if keepalived ignores the line.
fn parse_weight(arguments: &[Word], inherited: Weight, cx: &ParseContext) -> Option<Weight> {
    match arguments {
        [] => Some(inherited),
        [word] if word.value == "weight" => cx.fail(&word.span, "`weight` needs a value"),
        [word, rest @ ..] if word.value == "weight" => {
            let fallback = format!("{} is used, as in keepalived", inherited.value);
            let parse = || inherited.overridden(word, rest, MAX_PRIORITY_WEIGHT, cx);
            Some(cx.recover(fallback, parse).unwrap_or(inherited))
        }
        [word, ..] => {
            report_unexpected(word, &[KeywordSet("weight")], cx);
            None
        }
    }
}

/// Returns the object that `name` refers to in the block `list`, and its default weight.
fn resolve_target(
    list: &str,
    name: &Word,
    trackers: &Trackers,
    cx: &ParseContext,
) -> Option<(TrackTarget, Weight)> {
    Some(match list {
        "track_interface" => (
            TrackTarget::Interface(name.value.clone()),
            Weight::default(),
        ),
        "track_script" => {
            // The definition of an ignored script has its own warning.
            let script = value::lookup("vrrp_script", name, &trackers.scripts, cx)?.as_ref()?;
            (TrackTarget::Script(name.value.clone()), script.weight)
        }
        "track_process" => {
            let process = value::lookup("vrrp_track_process", name, &trackers.processes, cx)?;
            (TrackTarget::Process(process.object.clone()), process.weight)
        }
        "track_bfd" => {
            let session = value::lookup("bfd_instance", name, &trackers.bfd, cx)?;
            if session.object == BfdUsers::Checker {
                let message = format!("`bfd_instance {}` is for checkers only", name.value);
                return cx.reject(
                    Diagnostic::error(&name.span, message)
                        .help("add `vrrp` to it, or remove `checker`"),
                );
            }

            (TrackTarget::Bfd(name.value.clone()), session.weight)
        }
        // Only `track_file` remains.
        _ => {
            let file = value::lookup("track_file", name, &trackers.files, cx)?;
            if file.weight.value.abs() > MAX_PRIORITY_WEIGHT {
                let message = format!(
                    "the `weight` of `track_file {}` must be between -{MAX_PRIORITY_WEIGHT} and \
                     {MAX_PRIORITY_WEIGHT}",
                    name.value
                );
                return cx.fail(&name.span, message);
            }

            (TrackTarget::File(file.object.clone()), file.weight)
        }
    })
}

/// Removes the entries of `track_*` lists that name an object defined further down.
///
/// keepalived resolves names while it reads the file, so it does not track such an object.
pub fn remove_forward_references(statements: &mut [Statement], cx: &ParseContext) {
    let definitions = find_definitions(statements);

    for (index, block) in statements.iter_mut().enumerate() {
        if !matches!(block.keyword(), "vrrp_instance" | "vrrp_sync_group") {
            continue;
        }

        for list in block.block.iter_mut().flatten() {
            remove_later_names(list, index, &definitions, cx);
        }
    }
}

/// Removes the entries of `list` that are defined after the top-level statement at `index`.
fn remove_later_names(
    list: &mut Statement,
    index: usize,
    definitions: &BTreeMap<TrackedName, Definition>,
    cx: &ParseContext,
) {
    let Some(references) = &mut list.block else {
        return;
    };

    for reference in std::mem::take(references) {
        let name = reference.keyword();
        let key = TrackedName {
            list: list.head.value.clone(),
            name: name.to_owned(),
        };

        match definitions.get(&key) {
            Some(definition) if definition.index > index => {
                let message = format!(
                    "`{name}` is defined after its use and is not tracked, as in keepalived"
                );
                let warning = Diagnostic::warning(reference.span(), message)
                    .related(&definition.span, "defined here");
                cx.report(warning.help("to track it, move the definition above this block"));
            }
            Some(_) | None => references.push(reference),
        }
    }
}

/// The name of a tracked object. Each kind of object has its own namespace.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TrackedName {
    /// The keyword of the list that refers to this kind of object, such as `track_script`.
    list: String,
    name: String,
}

/// The block that defines a tracked object.
struct Definition {
    /// The index among the top-level statements.
    index: usize,
    span: Span,
}

/// Finds the first definition of each tracked object.
fn find_definitions(statements: &[Statement]) -> BTreeMap<TrackedName, Definition> {
    let mut definitions = BTreeMap::new();
    for (index, block) in statements.iter().enumerate() {
        let list = match block.keyword() {
            "vrrp_script" => "track_script",
            "vrrp_track_process" => "track_process",
            "bfd_instance" => "track_bfd",
            "track_file" | "vrrp_track_file" => "track_file",
            _ => continue,
        };
        let Some(name) = block.arguments.first() else {
            continue;
        };

        let key = TrackedName {
            list: list.to_owned(),
            name: name.value.clone(),
        };
        let span = block.span().clone();
        definitions.entry(key).or_insert(Definition { index, span });
    }

    definitions
}

/// Parses `interface_up_down_delays { INTERFACE DOWN [UP] ... }`. `UP` defaults to `DOWN`.
pub(super) fn parse_interface_delays(
    block: &Statement,
    cx: &ParseContext,
) -> Vec<(String, UpDownDelays)> {
    let mut delays = Vec::new();
    for line in block.children() {
        value::ignore_surplus(line, 2, cx);
        let Some(down) = line.arguments.first() else {
            cx.error(line.span(), "expected `INTERFACE DOWN_DELAY [UP_DELAY]`");
            continue;
        };
        let up = line.arguments.get(1).unwrap_or(down);

        if let (Some(down), Some(up)) = (parse_delay(down, cx), parse_delay(up, cx)) {
            delays.push((line.keyword().to_owned(), UpDownDelays { down, up }));
        }
    }

    delays
}

fn parse_delay(word: &Word, cx: &ParseContext) -> Option<Duration> {
    match value::decimal_seconds(&word.value) {
        Some(delay) if delay <= MAX_INTERFACE_DELAY => Some(delay),
        Some(_) | None => cx.fail(
            &word.span,
            "an interface delay must be between 0 and 255 seconds",
        ),
    }
}
