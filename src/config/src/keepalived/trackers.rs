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
const DEFAULT_SCRIPT_INTERVAL: Duration = Duration::from_secs(1);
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
                warn_unknown_option(word, cx);
                self.reverse
            }
            None => self.reverse,
        };

        let value = value::leading_number(number, "`weight`", -max..=max, cx)?;
        Some(Self { value, reverse })
    }
}

fn warn_unknown_option(word: &Word, cx: &ParseContext) {
    let option = &word.value;
    let message = format!("unknown option `{option}`; it is ignored, as in keepalived");
    cx.warn(&word.span, message);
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
        script_parser: &Scripts,
        config: &mut RawConfig,
        cx: &ParseContext,
    ) -> Self {
        let blocks = |keyword| with_keyword(statements, keyword);

        let scripts = parse_scripts(statements, script_parser, config, cx);
        let processes = collect_named(blocks("vrrp_track_process"), cx, |block| {
            parse_process(block, cx)
        });
        let file_blocks = blocks("track_file").chain(blocks("vrrp_track_file"));
        let files = collect_named(file_blocks, cx, |block| parse_file(block, config, cx));

        let mut bfd = BTreeMap::new();
        for block in blocks("bfd_instance") {
            if let Some((name, tracker)) = parse_bfd(block, config, cx) {
                bfd.insert(name, tracker);
            }
        }

        Self {
            scripts,
            processes,
            files,
            bfd,
        }
    }
}

/// Parses all `vrrp_script` blocks for [`Trackers::scripts`], and adds the accepted ones to `config`.
fn parse_scripts(
    statements: &[Statement],
    script_parser: &Scripts,
    config: &mut RawConfig,
    cx: &ParseContext,
) -> BTreeMap<String, Option<Tracker<TrackScript>>> {
    let blocks = || with_keyword(statements, "vrrp_script");

    // A name keeps its `None` only if all of its definitions are ignored.
    let mut by_name = BTreeMap::new();
    for name in blocks().filter_map(|block| block.arguments.first()) {
        by_name.insert(name.value.clone(), None);
    }

    let accepted = collect_named(blocks(), cx, |block| parse_script(block, script_parser, cx));
    for (name, tracker) in accepted {
        config.scripts.insert(name.clone(), tracker.object.clone());
        by_name.insert(name, Some(tracker));
    }

    by_name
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
    script_parser: &Scripts,
    cx: &ParseContext,
) -> Option<Tracker<TrackScript>> {
    const KEYWORDS: KeywordSet =
        KeywordSet("script interval timeout weight rise fall user init_fail");

    let mut weight = Weight::default();
    let mut interval = DEFAULT_SCRIPT_INTERVAL;
    let mut timeout = None;
    let mut rise = 1;
    let mut fall = 1;
    let mut init_fail = false;

    for line in block.children() {
        match line.keyword() {
            // `parse_check` reads these below.
            "script" | "user" => {}
            "interval" => interval = script_duration(line, cx).unwrap_or(interval),
            "timeout" => timeout = script_duration(line, cx).or(timeout),
            "weight" => weight = script_weight(line, cx).unwrap_or(weight),
            "rise" => rise = script_count(line, cx),
            "fall" => fall = script_count(line, cx),
            "init_fail" => init_fail = true,
            _ => report_unexpected(&line.head, &[KEYWORDS], cx),
        }
    }

    let command = script_parser.parse_check(block, "script", cx)?;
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

/// Parses a script's `rise` or `fall`. 0 and an invalid value count as 1.
fn script_count(line: &Statement, cx: &ParseContext) -> u32 {
    value::number(line, 0..=u32::MAX, cx).unwrap_or(1).max(1)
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

/// The settings of one `vrrp_track_process`, before defaults are applied.
struct ProcessOptions {
    command: Vec<String>,
    arguments: Option<ArgumentMatch>,
    weight: Weight,
    min_count: u32,
    max_count: Option<u32>,
    delays: UpDownDelays,
}

impl ProcessOptions {
    const KEYWORDS: KeywordSet = KeywordSet(
        "process param_match weight quorum quorum_max delay fork_delay \
         terminate_delay full_command",
    );

    fn new() -> Self {
        Self {
            command: Vec::new(),
            arguments: None,
            weight: Weight::default(),
            min_count: 1,
            max_count: None,
            delays: UpDownDelays::default(),
        }
    }

    fn parse_line(&mut self, line: &Statement, cx: &ParseContext) {
        let delays = &mut self.delays;
        match line.keyword() {
            "process" if !self.command.is_empty() => value::warn_duplicate(line, "process", cx),
            "process" => {
                // Unlike `script`, a quoted argument is not split further.
                let words = line.arguments.iter().map(|word| word.value.clone());
                self.command = words.collect();
            }
            "param_match" => match line.arguments.first().map(|word| word.value.as_str()) {
                None => self.arguments = Some(ArgumentMatch::Exact),
                Some("initial") => self.arguments = Some(ArgumentMatch::Initial),
                Some("partial") => self.arguments = Some(ArgumentMatch::Partial),
                Some(_) => cx.error(line.span(), "expected `param_match [initial|partial]`"),
            },
            // As in keepalived, a line that sets the default weight does not count as the first.
            "weight" if self.weight.value != 0 => value::warn_duplicate(line, "weight", cx),
            "weight" => {
                self.weight = Weight::parse(line, MAX_PRIORITY_WEIGHT, cx).unwrap_or(self.weight);
            }
            "quorum" => self.parse_quorum(line, cx),
            "quorum_max" => self.parse_quorum_max(line, cx),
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
            _ => report_unexpected(&line.head, &[Self::KEYWORDS], cx),
        }
    }

    fn parse_quorum(&mut self, line: &Statement, cx: &ParseContext) {
        let Some(min) = value::number(line, 0..=u32::MAX, cx) else {
            return;
        };

        if self.max_count.is_some_and(|max| min > max) {
            warn_quorum_conflict(line, cx);
        } else {
            self.min_count = min;
        }
    }

    fn parse_quorum_max(&mut self, line: &Statement, cx: &ParseContext) {
        let Some(max) = value::number(line, 0..=u32::MAX, cx) else {
            return;
        };

        // With the default quorum of 1, `quorum_max 0` means that the process must not run.
        if self.min_count > max.max(1) {
            warn_quorum_conflict(line, cx);
        } else {
            self.max_count = Some(max);
        }
    }
}

fn warn_quorum_conflict(line: &Statement, cx: &ParseContext) {
    cx.warn(
        line.span(),
        "`quorum` exceeds `quorum_max`; this line is ignored, as in keepalived",
    );
}

/// Parses `vrrp_track_process`.
fn parse_process(block: &Statement, cx: &ParseContext) -> Option<Tracker<TrackProcess>> {
    let mut options = ProcessOptions::new();
    for line in block.children() {
        options.parse_line(line, cx);
    }

    value::require(options.command.first(), "process", block, cx)?;

    let arguments = match options.arguments {
        Some(arguments) => arguments,
        None if options.command.len() > 1 => ArgumentMatch::Exact,
        None => ArgumentMatch::Any,
    };
    let must_not_run = options.max_count == Some(0);
    let min_count = if must_not_run { 0 } else { options.min_count };

    Some(Tracker {
        object: TrackProcess {
            command: options.command,
            arguments,
            min_count,
            max_count: options.max_count,
            delays: options.delays,
        },
        weight: options.weight,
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
            "file" => path = value::string(line, cx).map(PathBuf::from),
            // As in keepalived, a line that sets the default weight does not count as the first.
            "weight" if weight.value != DEFAULT_FILE_WEIGHT => {
                value::warn_duplicate(line, "weight", cx);
            }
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
            Err(_) => warn_unknown_option(word, cx),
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
        other.name.value == name.value || other.config.endpoints() == session.endpoints()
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

/// Parses decimal milliseconds.
fn bfd_interval(line: &Statement, cx: &ParseContext) -> Option<Duration> {
    // The number is read as seconds, which makes it a thousand times too long.
    let convert = |text: &str| Some(value::decimal_seconds(text)? / 1000);
    let interval = value::parse_with(line, "a number of milliseconds", cx, convert)?;
    check_bfd_interval(interval, line.keyword(), cx)
}
