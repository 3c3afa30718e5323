//! The named objects that instances and checks refer to: `vrrp_script`, `vrrp_track_process`,
//! `track_file` and `bfd_instance`.
//!
//! Each block becomes a [`Tracker`]. The `track_*` lists and the checkers later look these up by
//! name in [`Trackers`].

use super::command::Scripts;
use super::keywords::{KeywordSet, report_unexpected};
use super::lexer::{Statement, Word, with_keyword};
use super::value;
use crate::diagnostic::ParseContext;
use crate::raw::{RawBfd, RawConfig};
use crate::schema::{
    ArgumentMatch, BFD_IDLE_TX, BFD_TTL, BfdConfig, FileInit, TrackProcess, TrackScript,
    UpDownDelays,
};
use crate::syntax::{BfdNeighbour, check_bfd_interval};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

/// The largest magnitude of a weight that adjusts a VRRP priority.
pub(super) const MAX_PRIORITY_WEIGHT: i32 = 254;

const DEFAULT_FILE_WEIGHT: i32 = 1;
const MIN_SCRIPT_INTERVAL: Duration = Duration::from_millis(10);
const DEFAULT_BFD_INTERVAL: Duration = Duration::from_millis(10);
const DEFAULT_BFD_MULTIPLIER: u8 = 5;
/// keepalived's default hop limit for IPv6 sessions. RFC 5881 section 5 requires 255, so other
/// implementations discard these packets.
const DEFAULT_BFD_HOP_LIMIT: u8 = 64;

/// The value of `weight N [reverse|noreverse]`.
#[derive(Clone, Copy, Default)]
pub(super) struct Weight {
    pub value: i32,
    pub reverse: bool,
}

impl Weight {
    /// Parses a `weight` line with a value in `-max..=max`.
    pub fn parse(line: &Statement, max: i32, cx: &ParseContext) -> Option<Self> {
        Self::default().overridden(&line.head, &line.arguments, max, cx)
    }

    /// Returns the weight that the `arguments` after the word `weight` specify. `reverse` is
    /// inherited from `self` unless they set it.
    pub fn overridden(
        self,
        keyword: &Word,
        arguments: &[Word],
        max: i32,
        cx: &ParseContext,
    ) -> Option<Self> {
        let Some((number, options)) = arguments.split_first() else {
            return cx.fail(&keyword.span, "expected `weight N [reverse|noreverse]`");
        };

        let reverse = match options.first() {
            Some(word) if word.value == "reverse" => true,
            Some(word) if word.value == "noreverse" => false,
            Some(word) => {
                cx.warn(
                    &word.span,
                    format!(
                        "unknown option `{}`; it is ignored, as in keepalived",
                        word.value
                    ),
                );
                self.reverse
            }
            None => self.reverse,
        };

        let value = value::leading_number(number, "`weight`", -max..=max, cx)?;
        Some(Self { value, reverse })
    }
}

/// A tracked object, and the weight that references to it inherit.
pub(super) struct Tracker<T> {
    pub object: T,
    pub weight: Weight,
}

/// The subsystems that may refer to a BFD session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BfdUsers {
    Vrrp,
    Checker,
    Both,
}

/// All tracked objects, by name.
pub(super) struct Trackers {
    /// `None` for a script that is defined but ignored.
    pub scripts: BTreeMap<String, Option<Tracker<TrackScript>>>,
    pub processes: BTreeMap<String, Tracker<TrackProcess>>,
    pub files: BTreeMap<String, Tracker<PathBuf>>,
    pub bfd: BTreeMap<String, Tracker<BfdUsers>>,
}

impl Trackers {
    /// Parses all definitions.
    ///
    /// The scripts, BFD sessions and initial file contents are also added to `config`.
    pub fn parse(
        statements: &[Statement],
        scripts: &Scripts,
        config: &mut RawConfig,
        cx: &ParseContext,
    ) -> Self {
        let blocks = |keyword| with_keyword(statements, keyword);
        let scripts = collect_named(blocks("vrrp_script"), cx, |block| {
            parse_script(block, scripts, cx)
        });
        config.scripts = scripts
            .iter()
            .map(|(name, script)| (name.clone(), script.object.clone()))
            .collect();

        // A name keeps its `None` only if all of its definitions are ignored.
        let defined = blocks("vrrp_script")
            .filter_map(|block| Some((block.arguments.first()?.value.clone(), None)));
        let accepted = scripts
            .into_iter()
            .map(|(name, script)| (name, Some(script)));
        let scripts = defined.chain(accepted).collect();

        let files = blocks("track_file").chain(blocks("vrrp_track_file"));
        Self {
            scripts,
            processes: collect_named(blocks("vrrp_track_process"), cx, |block| {
                parse_process(block, cx)
            }),
            files: collect_named(files, cx, |block| parse_file(block, config, cx)),
            bfd: blocks("bfd_instance")
                .filter_map(|block| parse_bfd(block, config, cx))
                .collect(),
        }
    }
}

/// Parses blocks of the form `KEYWORD NAME { ... }`, and keeps the first of each name.
fn collect_named<'a, T>(
    blocks: impl Iterator<Item = &'a Statement>,
    cx: &ParseContext,
    mut parse: impl FnMut(&Statement) -> Option<T>,
) -> BTreeMap<String, T> {
    let mut by_name = BTreeMap::new();
    for block in blocks {
        let Some(name) = value::argument(block, cx) else {
            continue;
        };
        let Some(parsed) = parse(block) else { continue };

        match by_name.entry(name.value) {
            Entry::Vacant(entry) => {
                entry.insert(parsed);
            }
            Entry::Occupied(first) => {
                value::warn_duplicate(block, &format!("{} {}", block.keyword(), first.key()), cx);
            }
        }
    }

    by_name
}

/// Parses `vrrp_script`. Returns `None` if keepalived ignores the script.
fn parse_script(
    block: &Statement,
    scripts: &Scripts,
    cx: &ParseContext,
) -> Option<Tracker<TrackScript>> {
    const KEYWORDS: KeywordSet =
        KeywordSet("script interval timeout weight rise fall user init_fail");

    let mut weight = Weight::default();
    let mut interval = Duration::from_secs(1);
    let mut timeout = None;
    let mut rise = 1;
    let mut fall = 1;
    let mut init_fail = false;

    let count = |line| value::number(line, 0..=u32::MAX, cx).unwrap_or(1).max(1);
    for line in block.children() {
        match line.keyword() {
            // `parse_check` reads these below.
            "script" | "user" => {}
            "interval" => interval = script_duration(line, cx).unwrap_or(interval),
            "timeout" => timeout = script_duration(line, cx).or(timeout),
            "weight" => weight = script_weight(line, cx).unwrap_or(weight),
            "rise" => rise = count(line),
            "fall" => fall = count(line),
            "init_fail" => init_fail = true,
            _ => report_unexpected(&line.head, &[KEYWORDS], cx),
        }
    }

    let command = scripts.parse_check(block, "script", cx)?;
    let timeout = timeout.unwrap_or(interval);
    Some(Tracker {
        object: TrackScript {
            command,
            interval,
            timeout,
            rise,
            fall,
            init_fail,
        },
        weight,
    })
}

/// Parses the `weight` of a script, and clamps it to the valid range.
///
/// keepalived applies even a weight that is out of range, which gives the lowest or the highest
/// priority, as the clamped weight does.
fn script_weight(line: &Statement, cx: &ParseContext) -> Option<Weight> {
    let weight = Weight::parse(line, i32::MAX, cx)?;
    let value = weight
        .value
        .clamp(-MAX_PRIORITY_WEIGHT, MAX_PRIORITY_WEIGHT);
    if value != weight.value {
        cx.warn(
            line.span(),
            format!("`weight` is out of range; {value} is used, which has the same effect"),
        );
    }

    Some(Weight { value, ..weight })
}

/// Parses a script's `interval` or `timeout`. As in keepalived, 0 means one second.
fn script_duration(line: &Statement, cx: &ParseContext) -> Option<Duration> {
    let keyword = line.keyword();
    let word = line.arguments.first().unwrap_or(&line.head);
    let fractional =
        value::decimal_seconds(&word.value).filter(|duration| duration.subsec_nanos() > 0);

    match fractional {
        Some(duration) if duration < MIN_SCRIPT_INTERVAL => cx.fail(
            &word.span,
            format!("`{keyword}` must be at least {MIN_SCRIPT_INTERVAL:?}"),
        ),
        Some(duration) => {
            cx.warn(
                &word.span,
                format!(
                    "keepalived 2.2.7 rounds `{keyword}` to whole seconds; {duration:?} is used"
                ),
            );
            Some(duration)
        }
        None => value::number(line, 0..=value::MAX_TIMEOUT.as_secs(), cx)
            .map(|seconds| Duration::from_secs(seconds.max(1))),
    }
}

/// Parses `vrrp_track_process`.
fn parse_process(block: &Statement, cx: &ParseContext) -> Option<Tracker<TrackProcess>> {
    const KEYWORDS: KeywordSet = KeywordSet(
        "process param_match weight quorum quorum_max delay fork_delay \
         terminate_delay full_command",
    );

    let mut command = Vec::new();
    let mut arguments = None;
    let mut weight = Weight::default();
    let mut min_count = 1;
    let mut max_count = None;
    let mut delays = UpDownDelays::default();

    for line in block.children() {
        let count = || value::number(line, 0..=u32::MAX, cx);
        let warn_conflict = || {
            cx.warn(
                line.span(),
                "`quorum` exceeds `quorum_max`; this line is ignored, as in keepalived",
            );
        };

        match line.keyword() {
            "process" if !command.is_empty() => value::warn_duplicate(line, "process", cx),
            "weight" if weight.value != 0 => value::warn_duplicate(line, "weight", cx),
            // Unlike `script`, a quoted argument is not split further.
            "process" => {
                command = line
                    .arguments
                    .iter()
                    .map(|word| word.value.clone())
                    .collect();
            }
            "param_match" => match line.arguments.first().map(|word| word.value.as_str()) {
                None => arguments = Some(ArgumentMatch::Exact),
                Some("initial") => arguments = Some(ArgumentMatch::Initial),
                Some("partial") => arguments = Some(ArgumentMatch::Partial),
                Some(_) => cx.error(line.span(), "expected `param_match [initial|partial]`"),
            },
            "weight" => weight = Weight::parse(line, MAX_PRIORITY_WEIGHT, cx).unwrap_or(weight),
            "quorum" => match count() {
                Some(min) if max_count.is_some_and(|max| min > max) => warn_conflict(),
                min => min_count = min.unwrap_or(min_count),
            },
            "quorum_max" => match count() {
                // With the default quorum of 1, `quorum_max 0` means that the process must not run.
                Some(max) if min_count > max.max(1) => warn_conflict(),
                max => max_count = max.or(max_count),
            },
            "delay" => {
                if let Some(delay) = value::seconds(line, cx) {
                    delays.down = delay;
                    delays.up = delay;
                }
            }
            "fork_delay" => delays.up = value::seconds(line, cx).unwrap_or(delays.up),
            "terminate_delay" => delays.down = value::seconds(line, cx).unwrap_or(delays.down),
            // hamesh always matches both the short name and the full command.
            "full_command" => {}
            _ => report_unexpected(&line.head, &[KEYWORDS], cx),
        }
    }

    value::require(command.first(), "process", block, cx)?;

    let arguments = match arguments {
        Some(arguments) => arguments,
        None if command.len() > 1 => ArgumentMatch::Exact,
        None => ArgumentMatch::Any,
    };
    let min_count = if max_count == Some(0) { 0 } else { min_count };

    Some(Tracker {
        object: TrackProcess {
            command,
            arguments,
            min_count,
            max_count,
            delays,
        },
        weight,
    })
}

/// Parses `track_file`, and adds its `init_file` setting to `config`.
fn parse_file(
    block: &Statement,
    config: &mut RawConfig,
    cx: &ParseContext,
) -> Option<Tracker<PathBuf>> {
    let mut path = None;
    let mut weight = Weight {
        value: DEFAULT_FILE_WEIGHT,
        reverse: false,
    };
    let mut init = None;

    for line in block.children() {
        match line.keyword() {
            "file" if path.is_some() => value::warn_duplicate(line, "file", cx),
            "weight" if weight.value != DEFAULT_FILE_WEIGHT => {
                value::warn_duplicate(line, "weight", cx);
            }
            "file" => path = value::string(line, cx).map(PathBuf::from),
            // The range is wide because `FILE_CHECK` applies the weight to a real server.
            "weight" => weight = Weight::parse(line, i32::MAX, cx).unwrap_or(weight),
            "init_file" => init = Some(parse_init_file(line, cx)),
            _ => report_unexpected(&line.head, &[KeywordSet("file weight init_file")], cx),
        }
    }

    let path = value::require(path, "file", block, cx)?;
    if let Some(init) = init {
        config.statics.files.insert(path.clone(), init);
    }

    Some(Tracker {
        object: path,
        weight,
    })
}

/// Parses `init_file [VALUE] [overwrite]`.
fn parse_init_file(line: &Statement, cx: &ParseContext) -> FileInit {
    let mut init = FileInit {
        initial_value: 0,
        overwrite: false,
    };
    for word in &line.arguments {
        match word.value.parse() {
            Ok(number) => init.initial_value = number,
            Err(_) if word.value == "overwrite" => init.overwrite = true,
            Err(_) => cx.warn(
                &word.span,
                format!(
                    "unknown option `{}`; it is ignored, as in keepalived",
                    word.value
                ),
            ),
        }
    }

    init
}

/// The settings of one `bfd_instance`, before defaults are applied.
struct BfdOptions {
    /// The settings that need no further processing. The neighbour and the TTL are placeholders.
    session: BfdConfig,
    neighbour: Option<BfdNeighbour>,
    ttl: Option<u8>,
    weight: Weight,
    /// The subsystems that the block names with `vrrp` and `checker`. Naming none permits both.
    users: Option<BfdUsers>,
}

impl BfdOptions {
    const KEYWORDS: KeywordSet = KeywordSet(
        "neighbor_ip neighbour_ip source_ip min_rx min_tx idle_tx multiplier passive ttl hoplimit
         max_hops multihop weight vrrp checker",
    );

    fn new() -> Self {
        let session = BfdConfig {
            neighbour: Ipv4Addr::UNSPECIFIED.into(),
            interface: None,
            source: None,
            min_tx: DEFAULT_BFD_INTERVAL,
            min_rx: DEFAULT_BFD_INTERVAL,
            idle_tx: BFD_IDLE_TX,
            multiplier: DEFAULT_BFD_MULTIPLIER,
            passive: false,
            ttl: BFD_TTL,
            max_hops: 0,
            multihop: false,
        };

        Self {
            session,
            neighbour: None,
            ttl: None,
            weight: Weight::default(),
            users: None,
        }
    }

    fn parse_line(&mut self, line: &Statement, cx: &ParseContext) {
        let session = &mut self.session;
        match line.keyword() {
            "neighbor_ip" | "neighbour_ip" => {
                self.neighbour = value::parse(line, "an IP address", cx);
            }
            "source_ip" => session.source = value::parse(line, "an IP address", cx),
            "min_rx" => session.min_rx = bfd_interval(line, cx).unwrap_or(session.min_rx),
            "min_tx" => session.min_tx = bfd_interval(line, cx).unwrap_or(session.min_tx),
            "idle_tx" => session.idle_tx = bfd_interval(line, cx).unwrap_or(session.idle_tx),
            "multiplier" => {
                session.multiplier = value::number(line, 1..=255, cx).unwrap_or(session.multiplier);
            }
            "passive" => session.passive = true,
            "ttl" | "hoplimit" => self.ttl = value::number(line, 1..=255, cx),
            // Both -1 and 255 disable the hop check.
            "max_hops" => {
                let hops = value::number(line, -1..=255, cx).unwrap_or(0);
                session.max_hops = u8::try_from(hops).unwrap_or(u8::MAX);
            }
            "multihop" => session.multihop = value::flag(line, cx),
            "weight" => {
                self.weight = Weight::parse(line, MAX_PRIORITY_WEIGHT, cx).unwrap_or(self.weight);
            }
            "vrrp" => self.add_user(BfdUsers::Vrrp),
            "checker" => self.add_user(BfdUsers::Checker),
            _ => report_unexpected(&line.head, &[Self::KEYWORDS], cx),
        }
    }

    fn add_user(&mut self, user: BfdUsers) {
        self.users = match self.users {
            Some(previous) if previous != user => Some(BfdUsers::Both),
            Some(_) | None => Some(user),
        };
    }
}

/// Parses `bfd_instance`, adds the session to `config`, and returns its name and tracker.
fn parse_bfd(
    block: &Statement,
    config: &mut RawConfig,
    cx: &ParseContext,
) -> Option<(String, Tracker<BfdUsers>)> {
    let name = value::argument(block, cx)?;
    let mut options = BfdOptions::new();
    for line in block.children() {
        options.parse_line(line, cx);
    }

    let BfdNeighbour { address, interface } =
        value::require(options.neighbour, "neighbor_ip", block, cx)?;
    let default_ttl = if address.is_ipv4() {
        BFD_TTL
    } else {
        DEFAULT_BFD_HOP_LIMIT
    };
    let session = BfdConfig {
        neighbour: address,
        interface,
        ttl: options.ttl.unwrap_or(default_ttl),
        ..options.session
    };

    let repeats = |other: &&RawBfd| {
        other.name.value == name.value || has_same_endpoints(&other.config, &session)
    };
    if let Some(first) = config.bfd.iter().find(repeats) {
        let message = format!(
            "`bfd_instance {}` has the same name or endpoints",
            first.name.value
        );
        return cx.recover(value::BLOCK_IGNORED, || cx.fail(&name.span, message));
    }

    config.bfd.push(RawBfd {
        name: name.clone(),
        config: session,
        node_sources: BTreeMap::new(),
    });

    let tracker = Tracker {
        object: options.users.unwrap_or(BfdUsers::Both),
        weight: options.weight,
    };
    Some((name.value, tracker))
}

fn has_same_endpoints(a: &BfdConfig, b: &BfdConfig) -> bool {
    a.neighbour == b.neighbour
        && a.interface == b.interface
        && a.source == b.source
        && a.multihop == b.multihop
}

/// Parses decimal milliseconds.
fn bfd_interval(line: &Statement, cx: &ParseContext) -> Option<Duration> {
    let convert = |text: &str| Some(value::decimal_seconds(text)? / 1000);
    let interval = value::parse_with(line, "a number of milliseconds", cx, convert)?;
    check_bfd_interval(interval, line.keyword(), cx)
}
