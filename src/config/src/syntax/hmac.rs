//! Keys and settings for HMAC authentication (keepalived's `auth_hmac`).

use super::value::decode_hex;
use crate::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use hamesh_model::text::decode_secret;
use hamesh_vrrp::hmac::{KEY_LEN, Key, Mode, Settings};
use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

/// The valid lengths of the replay window.
pub const HMAC_WINDOW_SECS: RangeInclusive<u64> = 1..=300;

/// The default replay window, as a number of advertisement intervals.
const DEFAULT_WINDOW_INTERVALS: u64 = 3;
/// The lower limit of the default replay window.
const MIN_DEFAULT_WINDOW_SECS: u64 = 5;

/// Returns keepalived's default replay window: three advertisement intervals, but at least 5 s.
pub fn default_hmac_window(advert_interval: Duration) -> Duration {
    let seconds = advert_interval.as_secs() * DEFAULT_WINDOW_INTERVALS;
    Duration::from_secs(seconds.clamp(MIN_DEFAULT_WINDOW_SECS, *HMAC_WINDOW_SECS.end()))
}

/// Assembles the settings, and checks that the active key exists.
pub fn hmac_settings(
    keys: BTreeMap<u8, Key>,
    active: Spanned<u8>,
    mode: Mode,
    window: Option<Duration>,
    cx: &ParseContext,
) -> Option<Settings> {
    if !keys.contains_key(&active.value) {
        return cx.fail(
            &active.span,
            format!("the active key {} is not defined", active.value),
        );
    }

    Some(Settings {
        keys,
        active: active.value,
        mode,
        window,
    })
}

/// Reads a key or password file, without trailing line breaks.
pub fn read_secret(path: &Path, cx: &ParseContext) -> io::Result<String> {
    decode_secret(&cx.files.read(path)?).map_err(io::Error::other)
}

/// Reads a key from the file at `path`, and reports errors at `span`. See [`parse_hmac_key`].
pub fn read_hmac_key(path: &Path, span: &Span, cx: &ParseContext) -> Option<Key> {
    match read_secret(path, cx) {
        Ok(text) => parse_hmac_key(&text, span, cx),
        Err(error) => cx.fail(span, format!("cannot read the key: {error}")),
    }
}

/// Parses a key that is either literal text or `hex:` followed by hexadecimal digits.
pub fn parse_hmac_key(text: &str, span: &Span, cx: &ParseContext) -> Option<Key> {
    let decoded = match text.strip_prefix("hex:") {
        Some(digits) => decode_hex(digits),
        None => Some(text.into()),
    };
    let Some(key) = decoded else {
        return cx.fail(
            span,
            "`hex:` must be followed by pairs of hexadecimal digits",
        );
    };

    if !KEY_LEN.contains(&key.len()) {
        let message = format!(
            "the key has {} bytes: {} to {} are needed",
            key.len(),
            KEY_LEN.start(),
            KEY_LEN.end()
        );
        let help = "use `hex:` followed by the output of `openssl rand -hex 32`";
        return cx.reject(Diagnostic::error(span, message).help(help));
    }

    Some(Key(key))
}
