//! The `authentication` and `auth_hmac` blocks of an instance.

use crate::diagnostic::{ParseContext, Span, Spanned};
use crate::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::keepalived::lexer::{Statement, with_keyword};
use crate::keepalived::value;
use crate::syntax::{
    HMAC_MODES, HMAC_WINDOW_SECS, default_hmac_window, hmac_settings, parse_hmac_key, read_hmac_key,
};
use hamesh_vrrp::hmac::{Key, Mode, Settings};
use hamesh_vrrp::{Auth, Password};
use std::collections::BTreeMap;
use std::time::Duration;

/// The value of `auth_type`.
#[derive(Clone, Copy)]
enum AuthType {
    Pass,
    Ah,
}

/// The value of `anti_replay`.
#[derive(Clone, Copy)]
enum AntiReplay {
    /// The time window applies.
    Time,
    /// There is no time window.
    Monotonic,
}

/// Parses the `authentication` blocks of `instance`. A later line overrides an earlier one.
pub(super) fn parse(instance: &Statement, cx: &ParseContext) -> Option<Spanned<Auth>> {
    const TYPES: [(&str, AuthType); 2] = [("PASS", AuthType::Pass), ("AH", AuthType::Ah)];
    let blocks = || with_keyword(instance.children(), "authentication");

    let mut auth_type = None;
    let mut password = None;
    for line in blocks().flat_map(Statement::children) {
        match line.keyword() {
            "auth_type" => auth_type = value::exact_choice(line, &TYPES, cx).or(auth_type),
            "auth_pass" => {
                password = value::argument(line, cx).filter(|password| !password.value.is_empty());
            }
            _ => report_unexpected(&line.head, &[KeywordSet("auth_type auth_pass")], cx),
        }
    }

    let block = blocks().last()?;
    let Some((auth_type, password)) = auth_type.zip(password) else {
        let message = "`authentication` needs `auth_type` and `auth_pass`";
        return cx.recover(
            "advertisements are not authenticated, as in keepalived",
            || cx.fail(block.span(), message),
        );
    };

    if password.value.len() > Password::MAX_LEN {
        let message = format!(
            "only the first {} bytes of `auth_pass` are used, as in keepalived",
            Password::MAX_LEN
        );
        cx.warn(&password.span, message);
    }

    let password = Password::truncated(&password.value);
    let auth = match auth_type {
        AuthType::Pass => Auth::Pass(password),
        AuthType::Ah => Auth::Ah(password),
    };
    Some(block.spanned(auth))
}

/// The contents of `auth_hmac { ... }`, before defaults are applied.
pub(super) struct HmacOptions {
    span: Span,
    keys: BTreeMap<u8, Key>,
    active_key: Option<Spanned<u8>>,
    mode: Mode,
    time_window: Option<Duration>,
    anti_replay: AntiReplay,
}

impl HmacOptions {
    pub fn parse(block: &Statement, cx: &ParseContext) -> Self {
        const KEYWORDS: KeywordSet = KeywordSet("key active_key anti_replay time_window mode");
        const ANTI_REPLAY: [(&str, AntiReplay); 2] = [
            ("time", AntiReplay::Time),
            ("monotonic", AntiReplay::Monotonic),
        ];

        let mut keys = BTreeMap::new();
        let mut active_key = None;
        let mut mode = Mode::Enforce;
        let mut time_window = None;
        let mut anti_replay = AntiReplay::Time;

        for line in block.children() {
            match line.keyword() {
                "key" => parse_key(line, &mut keys, cx),
                "active_key" => active_key = value::spanned_number(line, 1..=255, cx),
                "anti_replay" => {
                    anti_replay =
                        value::exact_choice(line, &ANTI_REPLAY, cx).unwrap_or(anti_replay);
                }
                "time_window" => {
                    time_window =
                        value::number(line, HMAC_WINDOW_SECS, cx).map(Duration::from_secs);
                }
                "mode" => mode = value::exact_choice(line, &HMAC_MODES, cx).unwrap_or(mode),
                _ => report_unexpected(&line.head, &[KEYWORDS], cx),
            }
        }

        Self {
            span: block.span().clone(),
            keys,
            active_key,
            mode,
            time_window,
            anti_replay,
        }
    }

    /// Switches to `mode enforce`, because strict mode never accepts unsigned advertisements.
    pub fn enforce_strict(&mut self, cx: &ParseContext) {
        if self.mode != Mode::Enforce {
            self.mode = Mode::Enforce;
            cx.warn(
                &self.span,
                "strict mode always uses `mode enforce`, as in keepalived",
            );
        }
    }

    /// Applies the defaults. Returns `None`, after an error, if the settings are incomplete.
    pub fn build(self, advert_interval: Duration, cx: &ParseContext) -> Option<Settings> {
        let active_key = self
            .active_key
            .or_else(|| cx.fail(&self.span, "`auth_hmac` needs `active_key`"))?;
        let window = self
            .time_window
            .unwrap_or_else(|| default_hmac_window(advert_interval));
        let window = match self.anti_replay {
            AntiReplay::Time => Some(window),
            AntiReplay::Monotonic => None,
        };

        hmac_settings(self.keys, active_key, self.mode, window, cx)
    }
}

/// Parses `key ID TEXT|hex:DIGITS|file:PATH`.
fn parse_key(line: &Statement, keys: &mut BTreeMap<u8, Key>, cx: &ParseContext) {
    let [id, secret] = line.arguments.as_slice() else {
        cx.error(line.span(), "expected `key ID VALUE`");
        return;
    };

    let key = match secret.value.strip_prefix("file:") {
        Some(path) => read_hmac_key(&secret.span.file.resolve(path), &secret.span, cx),
        None => parse_hmac_key(&secret.value, &secret.span, cx),
    };

    match id.value.parse() {
        Ok(0) | Err(_) => cx.error(&id.span, "the key ID must be between 1 and 255"),
        Ok(id) if keys.contains_key(&id) => cx.error(line.span(), format!("duplicate key ID {id}")),
        Ok(id) => {
            if let Some(key) = key {
                keys.insert(id, key);
            }
        }
    }
}
