//! `authentication` and `auth_hmac` of an instance.

use super::syntax::Statement;
use super::{argument, block, check_leaf, number, unknown};
use crate::config::diagnostic::{Diagnostic, Spanned, ParseContext, Span, closest_match};
use crate::config::hmac::{self, MODES, WINDOW};
use crate::vrrp::hmac::{Key, Mode, Settings};
use crate::vrrp::{Auth, Password};
use std::collections::BTreeMap;
use std::time::Duration;

/// `{ auth_type PASS|AH, auth_pass X }`.
pub(super) fn read(statement: &Statement, log: &ParseContext) -> Option<Spanned<Auth>> {
    const KNOWN: [&str; 2] = ["auth_type", "auth_pass"];
    let (mut kind, mut pass) = (None, None);
    for line in block(statement, log) {
        match line.keyword.text.as_str() {
            "auth_type" => kind = argument(line, log),
            "auth_pass" => pass = argument(line, log),
            _ => unknown(&line.keyword, &KNOWN, log),
        }
        check_leaf(line, &KNOWN, log);
    }
    let place = statement.keyword.place.clone();
    let (Some(kind), Some(pass)) = (kind, pass) else {
        log.report(Diagnostic::error(&place, "`authentication` needs `auth_type` and `auth_pass`"));
        return None;
    };
    let mut authenticated = false;
    match kind.value.as_str() {
        "PASS" => {}
        "AH" => authenticated = true,
        _ => {
            let error = Diagnostic::error(&kind.span, "`auth_type` is PASS or AH");
            log.report(error.did_you_mean(closest_match(&kind.value, ["PASS", "AH"])));
            return None;
        }
    }
    if pass.value.len() > Password::MAX_LEN {
        let message = format!("only the first {} bytes of `auth_pass` are used, as by keepalived", Password::MAX_LEN);
        log.report(Diagnostic::warning(&pass.span, message));
    }
    let password = Password::truncated(&pass.value);
    Some(Spanned { value: if authenticated { Auth::Ah(password) } else { Auth::Pass(password) }, span: place })
}

/// `auth_hmac`, before the interval is known.
pub(super) struct Hmac {
    keys: BTreeMap<u8, Key>,
    active: Option<Spanned<u8>>,
    mode: Mode,
    window: Option<Duration>,
    monotonic: bool,
}

impl Hmac {
    /// Strict mode hears nothing unsigned.
    pub(super) fn enforce(&mut self, place: &Span, log: &ParseContext) {
        if std::mem::replace(&mut self.mode, Mode::Enforce) != Mode::Enforce {
            log.report(Diagnostic::warning(place, "strict mode has `mode enforce`, as in keepalived"));
        }
    }

    pub(super) fn build(self, place: Span, interval: Duration, log: &ParseContext) -> Option<Settings> {
        let Self { keys, active, mode, window, monotonic } = self;
        let Some(active) = active else {
            log.report(Diagnostic::error(&place, "`auth_hmac` needs `active_key`"));
            return None;
        };
        let window = window.unwrap_or_else(|| hmac::window(interval));
        hmac::complete(keys, active, mode, (!monotonic).then_some(window), log)
    }
}

/// `{ key ID VALUE|hex:...|file:..., active_key, anti_replay, time_window, mode }`.
pub(super) fn hmac(statement: &Statement, log: &ParseContext) -> Option<Spanned<Hmac>> {
    const KNOWN: [&str; 5] = ["key", "active_key", "anti_replay", "time_window", "mode"];
    let place = statement.keyword.place.clone();
    let mut read = Hmac { keys: BTreeMap::new(), active: None, mode: Mode::Enforce, window: None, monotonic: false };
    for line in block(statement, log) {
        let fault = |place: &Span, message: String| log.report(Diagnostic::error(place, message));
        match line.keyword.text.as_str() {
            "key" => match line.arguments.as_slice() {
                [id, value] => {
                    let key = match value.text.strip_prefix("file:") {
                        Some(file) => hmac::from_file(&value.place.file.resolve(file), &value.place, log),
                        None => hmac::key(&value.text, &value.place, log),
                    };
                    match id.text.parse().ok().filter(|id| *id >= 1) {
                        None => fault(&id.place, "the number of a key is 1 to 255".to_owned()),
                        Some(id) if read.keys.contains_key(&id) => {
                            fault(&line.keyword.place, format!("there are two keys {id}"));
                        }
                        Some(id) => read.keys.extend(key.map(|key| (id, key))),
                    }
                }
                [] | [_] | [_, _, _, ..] => {
                    fault(&line.keyword.place, "`key` takes its number and its value".to_owned());
                }
            },
            "active_key" => read.active = number(line, log),
            "anti_replay" => match argument(line, log) {
                Some(word) if word.value == "time" => read.monotonic = false,
                Some(word) if word.value == "monotonic" => read.monotonic = true,
                Some(word) => fault(&word.span, "`anti_replay` is time or monotonic".to_owned()),
                None => {}
            },
            "time_window" => {
                let word = argument(line, log);
                let seconds = word.as_ref().and_then(|word| word.value.parse().ok()).filter(|it| WINDOW.contains(it));
                if let (Some(word), None) = (&word, seconds) {
                    fault(
                        &word.span,
                        format!("`time_window` must be between {} and {}", WINDOW.start(), WINDOW.end()),
                    );
                }
                read.window = seconds.map(Duration::from_secs);
            }
            "mode" => {
                let Some(word) = argument(line, log) else { continue };
                match MODES.iter().find(|(name, _)| *name == word.value) {
                    Some((_, mode)) => read.mode = *mode,
                    None => fault(&word.span, "`mode` is enforce, permissive or receive-only".to_owned()),
                }
            }
            _ => unknown(&line.keyword, &KNOWN, log),
        }
        check_leaf(line, &KNOWN, log);
    }
    Some(Spanned { value: read, span: place })
}
