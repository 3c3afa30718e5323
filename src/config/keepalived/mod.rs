//! `keepalived.conf`, unmodified: `global_defs`, `vrrp_instance` and `virtual_server` blocks, with keepalived's own defaults.
//!
//! `expand` is the preprocessor, with `include`; `syntax` makes statements of the lines that it leaves; here they get a
//! meaning.
//!
//! What this version cannot do is an error and never skipped: a director that ignored half of its configuration would
//! look healthy. [`keywords`] has the reason for each. Each `vrrp_instance NAME` is the VIP group NAME, each
//! `virtual_server IP PORT` the service IP:PORT/protocol.

mod authentication;
mod bfd;
mod checks;
mod entrances;
mod expand;
mod files;
mod garp_group;
mod globals;
mod guard;
mod include;
mod instance;
mod ipvs;
mod keywords;
mod lvs;
mod notify;
mod rounds;
mod routing;
mod strict;
mod sync;
mod syntax;
mod timing;
mod track;
mod track_group;
mod unicast;
mod vmac;

use super::diagnostic::{Diagnostic, Spanned, ParseContext, Span, closest_match}; use crate::config::SourceFile;
use super::duration;
use super::fixed::StaticConfig;
use super::group;
use crate::vrrp::Version;
use crate::vrrp::checksum::ChecksumMode;
pub(super) use expand::ParseOptions;
use globals::Globals;
use instance::Instance;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use syntax::{Statement, Word};

/// What is in the file, perhaps with holes where something was wrong.
pub(super) fn parse(source: &Arc<SourceFile>, setting: &ParseOptions, log: &ParseContext) -> super::raw::RawConfig {
    const KNOWN: [&str; 17] = [
        "garp_group",
        "track_group",
        "vrrp_track_process",
        "interface_up_down_delays",
        "static_ipaddress",
        "static_routes",
        "static_rules",
        "bfd_instance",
        "virtual_server_group",
        "vrrp_sync_group",
        "global_defs",
        "vrrp_script",
        "vrrp_instance",
        "virtual_server",
        "SSL",
        "track_file",
        "vrrp_track_file",
    ];
    if source.text.trim().is_empty() {
        // Beside another file with groups nobody would miss its own.
        let error = Diagnostic::error(&Span::at(source, 0..0), "the file is empty");
        log.report(error.help("has it been cut short? A file that is to say nothing says so in a comment"));
    }
    let file = syntax::parse(source, setting, log);
    let file = if setting.guard { guard::part(file) } else { file };
    let mut globals = Globals::default();
    // First, wherever they stand: instances take their defaults from them.
    for statement in file.iter().filter(|statement| statement.keyword.text == "global_defs") {
        globals.read(statement, log);
    }
    let named = |word: &'static str| file.iter().filter(move |statement| statement.keyword.text == word);
    let user = globals.script_user.as_deref();
    let mut fixed = StaticConfig::default();
    let files = named("track_file").chain(named("vrrp_track_file"));
    let read: Vec<_> = named("bfd_instance").filter_map(|statement| bfd::read(statement, log)).collect();
    let sessions = read.iter().map(|(name, known)| super::raw::RawBfd::new(name.clone(), known.settings.clone())).collect();
    let things = track::Things {
        bfd: read.into_iter().map(|(name, known)| (name.value, known)).collect(),
        scripts: distinct(named("vrrp_script"), |statement| track::script(statement, user, log), log),
        files: distinct(files, |statement| files::track_file(statement, &mut fixed.files, log), log),
        processes: distinct(named("vrrp_track_process"), |statement| track::process(statement, log), log),
    };
    track::warn_of_late(&file, log);
    let (mut groups, mut syncs, mut members) = (Vec::new(), Vec::new(), Vec::new());
    for statement in &file {
        match statement.keyword.text.as_str() {
            "global_defs"
            | "bfd_instance"
            | "interface_up_down_delays"
            | "track_group"
            | "garp_group"
            | "vrrp_script"
            | "vrrp_track_process"
            | "virtual_server"
            | "virtual_server_group"
            | "SSL"
            | "track_file"
            | "vrrp_track_file" => {}
            "vrrp_instance" => {
                globals.ipvs.read_instance(statement, log);
                groups.extend(Instance::read(statement, &globals, &things, log));
            }
            "vrrp_sync_group" => syncs.extend(sync::read(statement, &globals, &things, log)),
            // In the order of the file: by it go the priorities of rules that have none.
            "static_ipaddress" | "static_routes" | "static_rules" => {
                members.extend(routing::fixed(statement, &globals, &mut fixed, log));
            }
            _ => unknown(&statement.keyword, &KNOWN, log),
        }
    }
    globals.vmac.name_devices(&mut groups);
    if setting.guard {
        guard::check(&groups, log);
    }
    // Wherever they stand: they are behind the addresses of the instances.
    let services = named("virtual_server");
    let own = named("SSL").filter_map(|statement| checks::ssl(statement, log)).last();
    let ranges = entrances::server_groups(named("virtual_server_group"), log);
    let track::Things { scripts, files, bfd, processes: _ } = things;
    let elsewhere = checks::Elsewhere { user, mail: globals.notify.mails(), own, files, ranges, bfd };
    let services =
        services.filter_map(|statement| lvs::virtual_server(statement, (&groups, &syncs), &elsewhere, log)).collect();
    let delays = named("interface_up_down_delays").flat_map(|statement| track::delays(statement, log)).collect();
    let tracking: Vec<_> = named("track_group").filter_map(|statement| track_group::read(statement, log)).collect();
    track_group::apply(&tracking, members, &mut groups, log);
    let paced: Vec<_> = named("garp_group").map(|statement| garp_group::read(statement, log)).collect();
    garp_group::apply(&paced, &mut groups, log);
    let scripts = scripts.into_iter().map(|(name, known)| (name, known.script)).collect();
    let ipvs = globals.ipvs.build(&groups);
    super::raw::RawConfig { instances: groups, services, scripts, notify: globals.notify.build(log), ipvs, sync_groups: syncs, bfd: sessions, statics: fixed, interface_delays: delays, ..Default::default() }
}

/// All words of a line.
fn located(line: &Statement) -> Vec<Spanned<String>> {
    let words = std::iter::once(&line.keyword).chain(&line.arguments);
    words.map(|word| Spanned { value: word.text.clone(), span: word.place.clone() }).collect()
}

fn block<'a>(statement: &'a Statement, log: &ParseContext) -> &'a [Statement] {
    if let Some(block) = &statement.block {
        return block;
    }
    let keyword = &statement.keyword;
    log.report(Diagnostic::error(&keyword.place, format!("`{}` needs a block in braces", keyword.text)));
    &[]
}

/// A block behind a known word that has none would be skipped.
fn check_leaf(statement: &Statement, known: &[&str], log: &ParseContext) {
    let keyword = &statement.keyword;
    if statement.block.is_some() && known.contains(&keyword.text.as_str()) {
        log.report(Diagnostic::error(&keyword.place, format!("`{}` has no block", keyword.text)));
    }
}

/// A line that says anew what was said.
fn first_counts(line: &Statement, log: &ParseContext) {
    let message = format!("`{}` is given twice, the first one counts, as with keepalived", line.keyword.text);
    log.report(Diagnostic::warning(&line.keyword.place, message));
}

/// What has a name, and is read by `read`. Of two with one name the first counts, as with keepalived.
fn distinct<'a, T>(
    statements: impl Iterator<Item = &'a Statement>,
    mut read: impl FnMut(&Statement) -> Option<(String, T)>,
    log: &ParseContext,
) -> BTreeMap<String, T> {
    let mut all = BTreeMap::new();
    for statement in statements {
        let Some((name, known)) = read(statement) else { continue };
        match all.entry(name) {
            Entry::Vacant(free) => drop(free.insert(known)),
            Entry::Occupied(first) => {
                let message = format!("there are two `{} {}`: the first counts", statement.keyword.text, first.key());
                log.report(Diagnostic::warning(&statement.keyword.place, message + ", as with keepalived"));
            }
        }
    }
    all
}

/// The one argument of a statement.
fn argument(statement: &Statement, log: &ParseContext) -> Option<Spanned<String>> {
    let Statement { keyword, arguments, .. } = statement;
    match arguments.as_slice() {
        [word] => Some(Spanned { value: word.text.clone(), span: word.place.clone() }),
        [] => {
            log.report(Diagnostic::error(&keyword.place, format!("`{}` needs a value", keyword.text)));
            None
        }
        [_, more, ..] => {
            log.report(Diagnostic::error(&more.place, format!("`{}` takes one value", keyword.text)));
            None
        }
    }
}

fn number(statement: &Statement, log: &ParseContext) -> Option<Spanned<u8>> {
    let word = argument(statement, log)?;
    let number = word.value.parse().ok().filter(|number| *number >= 1);
    if number.is_none() {
        log.report(Diagnostic::error(&word.span, format!("`{}` must be between 1 and 255", statement.keyword.text)));
    }
    Some(Spanned { value: number?, span: word.span })
}

fn version(statement: &Statement, log: &ParseContext) -> Option<Version> {
    let word = argument(statement, log)?;
    match word.value.as_str() {
        "2" => Some(Version::V2),
        "3" => Some(Version::V3),
        _ => {
            log.report(Diagnostic::error(&word.span, format!("`{}` is 2 or 3", statement.keyword.text)));
            None
        }
    }
}

fn checksum(statement: &Statement, log: &ParseContext) -> ChecksumMode {
    if flag(statement, log) { ChecksumMode::Plain } else { ChecksumMode::Pseudo }
}

/// A flag, or a flag with a truth value.
fn flag(statement: &Statement, log: &ParseContext) -> bool {
    let word = statement.arguments.first();
    match word.map_or("true", |word| word.text.as_str()) {
        "true" | "on" | "yes" => true,
        "false" | "off" | "no" => false,
        _ => {
            let place = word.map_or(&statement.keyword.place, |word| &word.place);
            log.report(Diagnostic::error(place, format!("`{}` is true or false", statement.keyword.text)));
            false
        }
    }
}

/// A word that is not `known` where it stands.
fn unknown(word: &Word, known: &[&'static str], log: &ParseContext) {
    keywords::report(word, known, log);
}

#[cfg(test)]
mod tests;
