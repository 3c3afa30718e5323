//! Reads the `[admin]` section of `hamesh.toml`, and the credentials that it refers to.

use super::reader::{Section, Value};
use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::raw::RawAdmin;
use crate::schema::{AdminConfig, ApiToken, DEFAULT_API_ADDRESS, ServerCertificate, read_key_pair};
use crate::syntax::read_secret;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

/// The longest path of a Unix socket: the size of `sun_path` without the terminating NUL.
const MAX_SOCKET_PATH_LEN: usize = 107;

/// Reads the section's keys. [`load_credentials`] opens the files that they name.
pub(super) fn read_admin(section: &Section<'_>) -> RawAdmin {
    let defaults = AdminConfig::default();
    let config = AdminConfig {
        listen: read_api_address(section),
        socket: read_socket_path(section).unwrap_or(defaults.socket),
        ..defaults
    };

    let token_file = section.get("token_file").and_then(Value::path);
    let tls_files = section.read_table("tls", read_tls_files);
    // `tls_files` is also `None` for an invalid table, which has already been reported.
    let has_tls = section.get("tls").is_some();
    if let Some(token_file) = &token_file
        && let Some(address) = config.listen
        && !has_tls
    {
        check_plaintext_token(token_file, address, section.cx);
    }

    RawAdmin {
        config,
        token_file,
        tls_files,
    }
}

/// Reads `listen`, which is the address of the HTTP API, or a boolean for the default address.
///
/// Returns `None` if the API is disabled.
fn read_api_address(section: &Section<'_>) -> Option<SocketAddr> {
    let Some(value) = section.get("listen") else {
        return Some(DEFAULT_API_ADDRESS);
    };
    if value.is_boolean() {
        return section.flag("listen").then_some(DEFAULT_API_ADDRESS);
    }

    let address =
        value.parse::<SocketAddr>("an address and port", &DEFAULT_API_ADDRESS.to_string());
    Some(address.map_or(DEFAULT_API_ADDRESS, |address| address.value))
}

/// Reads `socket`, relative to the directory of the configuration file.
fn read_socket_path(section: &Section<'_>) -> Option<PathBuf> {
    let Spanned { value: path, span } = section.get("socket")?.string()?;
    if !(1..=MAX_SOCKET_PATH_LEN).contains(&path.len()) {
        let message = format!(
            "the socket path must have 1 to {MAX_SOCKET_PATH_LEN} bytes, but has {}",
            path.len()
        );
        section.cx.error(&span, message);
    }

    Some(span.file.resolve(&path))
}

/// Reports an error if the token of an API without TLS would travel over the network.
fn check_plaintext_token(token_file: &Spanned<PathBuf>, address: SocketAddr, cx: &ParseContext) {
    if address.ip().to_canonical().is_loopback() {
        return;
    }

    let message = format!(
        "`admin.token_file` needs `admin.tls`, because {address} is not a loopback address"
    );
    let help = "set tls = { certificate = \"FILE\", key = \"FILE\" }, \
                or remove `token_file` for read-only access";
    cx.report(Diagnostic::error(&token_file.span, message).help(help));
}

/// Reads the paths of the certificate and the key.
fn read_tls_files(section: &Section<'_>) -> Option<Spanned<(PathBuf, PathBuf)>> {
    let certificate = section.required("certificate").and_then(Value::path);
    let key = section.required("key").and_then(Value::path);

    Some(section.span.attach((certificate?.value, key?.value)))
}

/// Reads the token, the certificate and the key.
pub fn load_credentials(admin: RawAdmin, cx: &ParseContext) -> AdminConfig {
    let certificate = admin.tls_files.and_then(|files| {
        let (chain, key) = &files.value;
        match read_key_pair(chain, key, cx.files.as_ref()) {
            Ok((certified, _)) => Some(ServerCertificate(Arc::new(certified))),
            Err(error) => cx.fail(&files.span, error.to_string()),
        }
    });

    AdminConfig {
        token: admin.token_file.and_then(|path| read_token(&path, cx)),
        certificate,
        ..admin.config
    }
}

/// Reads the API token from the file at `path`.
fn read_token(path: &Spanned<PathBuf>, cx: &ParseContext) -> Option<ApiToken> {
    if cx.files.is_exposed(&path.value) {
        let message = "other users can read the token, and command the cluster with it";
        let help = format!(
            "run `chmod 600 {}`, and replace the token",
            path.value.display()
        );
        cx.report(Diagnostic::warning(&path.span, message).help(help));
    }

    let message = match read_secret(&path.value, cx).map(|text| ApiToken::new(&text)) {
        Ok(Some(token)) => return Some(token),
        Ok(None) => format!(
            "the token must be one line of at least {} visible ASCII characters",
            ApiToken::MIN_LEN
        ),
        Err(error) => format!("cannot read the token: {error}"),
    };

    let help = format!(
        "create one with `(umask 077; openssl rand -hex 32 > {})`",
        path.value.display()
    );
    cx.reject(Diagnostic::error(&path.span, message).help(help))
}
