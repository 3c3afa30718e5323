//! Reads the `[admin]` section of `hamesh.toml`, and the credentials that it refers to.

use super::reader::{Section, Value};
use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::raw::RawAdmin;
use crate::schema::{AdminConfig, ApiToken, DEFAULT_API_ADDRESS, ServerCertificate, read_key_pair};
use crate::syntax::read_secret;
use std::path::PathBuf;
use std::sync::Arc;

/// The size of `sun_path` without the terminating NUL.
const MAX_SOCKET_PATH_LEN: usize = 107;

pub(super) fn read_admin(section: &Section<'_>) -> RawAdmin {
    let mut config = AdminConfig::default();
    match section.get("metrics") {
        None => {}
        Some(value) if value.is_boolean() => {
            config.metrics = section.flag("metrics").then_some(DEFAULT_API_ADDRESS);
        }
        Some(value) => {
            let address = value.parse("an address and port", &DEFAULT_API_ADDRESS.to_string());
            config.metrics = address.map(|address| address.value).or(config.metrics);
        }
    }

    if let Some(Spanned { value: path, span }) = section.get("socket").and_then(Value::string) {
        if !(1..=MAX_SOCKET_PATH_LEN).contains(&path.len()) {
            let message = format!(
                "the socket path must have 1 to {MAX_SOCKET_PATH_LEN} bytes, but has {}",
                path.len()
            );
            section.cx.error(&span, message);
        }
        config.socket = span.file.resolve(&path);
    }

    let token_file = section.get("token_file").and_then(Value::path);
    let tls_files = section.read_table("tls", read_tls_files);
    let has_tls = section.get("tls").is_some();
    if let Some(token_file) = &token_file
        && let Some(address) = config.metrics
        && !has_tls
        && !address.ip().to_canonical().is_loopback()
    {
        let message = format!(
            "`admin.token_file` needs `admin.tls`, because {address} is not a loopback address"
        );
        let help = "set tls = { certificate = \"FILE\", key = \"FILE\" }, \
                    or remove `token_file` for read-only access";
        section
            .cx
            .report(Diagnostic::error(&token_file.span, message).help(help));
    }

    RawAdmin {
        config,
        token_file,
        tls_files,
    }
}

/// Reads the paths of the certificate and the key.
fn read_tls_files(section: &Section<'_>) -> Option<Spanned<(PathBuf, PathBuf)>> {
    let certificate = section.required("certificate").and_then(Value::path);
    let key = section.required("key").and_then(Value::path);

    Some(Spanned {
        value: (certificate?.value, key?.value),
        span: section.span.clone(),
    })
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

fn read_token(path: &Spanned<PathBuf>, cx: &ParseContext) -> Option<ApiToken> {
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
