//! Decides what a client may do. Every client that can connect may read the status.
//!
//! Commands and the text of the configuration need either the admin socket and a privileged user,
//! or TCP and the API token.

use super::error::ApiError;
use axum::Extension;
use axum::extract::Request;
use axum::http::header::{AUTHORIZATION, HOST};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode};
use hamesh_config::ApiToken;
use hamesh_node::host::privsep;
use nix::unistd::{Uid, User};
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};

/// The client of a connection. Handlers receive it as an extension.
#[derive(Clone, Copy, Debug)]
pub(super) enum Peer {
    /// A process of this user, on the admin socket.
    Unix(Uid),
    /// A client of the TCP listener.
    Tcp {
        address: SocketAddr,
        /// Whether the listener, and not only this connection, is on a loopback address.
        loopback: bool,
        /// Whether the connection uses TLS.
        tls: bool,
    },
}

impl Peer {
    /// Whether a request with the right token would be permitted to send commands.
    pub(super) fn accepts_token(self, token: Option<&ApiToken>) -> bool {
        match self {
            Self::Unix(_) => false,
            // A reload can enable TLS and a token after a client has connected without TLS.
            Self::Tcp { loopback, tls, .. } => token.is_some() && (loopback || tls),
        }
    }

    /// Whether the client is on the admin socket, and is root or the user who has started hamesh.
    /// The user to which a director's daemon switches is no operator.
    pub(super) fn is_local_operator(self) -> bool {
        match self {
            Self::Unix(user) => user.is_root() || Some(user) == privsep::supervisor_user(),
            Self::Tcp { .. } => false,
        }
    }

    /// Succeeds if a request with `headers` may send commands.
    pub(super) fn authorize_command(
        self,
        headers: &HeaderMap,
        token: Option<&ApiToken>,
    ) -> Result<(), ApiError> {
        if self.is_local_operator() {
            return Ok(());
        }
        if matches!(self, Self::Unix(_)) {
            let reason = "this user has read-only access. Run the command as root";
            return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
        }

        let token = match token {
            Some(token) if self.accepts_token(Some(token)) => token,
            _ => {
                let reason =
                    "this listener is read-only. Use the admin socket, or set admin.token_file";
                return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
            }
        };

        let reason = match bearer_token(headers) {
            Some(presented) if token.matches(presented) => return Ok(()),
            Some(_) => "the token does not match admin.token_file",
            None => "this request needs the header `Authorization: Bearer TOKEN`",
        };
        Err(ApiError::new(StatusCode::UNAUTHORIZED, reason))
    }

    /// Whether a request with `headers` may read private text, such as the output of scripts.
    pub(super) fn may_read_private_text(
        self,
        headers: &HeaderMap,
        token: Option<&ApiToken>,
    ) -> bool {
        match self {
            Self::Unix(_) => true,
            Self::Tcp { .. } => self.authorize_command(headers, token).is_ok(),
        }
    }

    /// Succeeds on the admin socket. The error refers the client to `hamesh <command>`.
    pub(super) fn ensure_local(self, command: impl Display) -> Result<(), ApiError> {
        if matches!(self, Self::Unix(_)) {
            return Ok(());
        }

        let reason =
            format!("this request is not available over TCP. Run `hamesh {command}` on the node");
        Err(ApiError::new(StatusCode::FORBIDDEN, reason))
    }

    /// Returns the user name or the IP address. This may block on a directory service.
    pub(super) fn look_up_name(self) -> String {
        match self {
            Self::Unix(id) => match User::from_uid(id) {
                Ok(Some(user)) => user.name,
                Ok(None) | Err(_) => format!("uid {id}"),
            },
            Self::Tcp { address, .. } => address.ip().to_canonical().to_string(),
        }
    }
}

/// Extracts `TOKEN` from the header `Authorization: Bearer TOKEN`.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Rejects local requests whose `Host` header may be a public name, to prevent DNS rebinding.
///
/// A web site could otherwise point its own name at 127.0.0.1, and use the API through a browser on
/// this host or at the other end of an SSH tunnel. With TLS, the browser's certificate check
/// already prevents that.
pub(super) async fn check_host(
    Extension(peer): Extension<Peer>,
    request: Request,
) -> Result<Request, ApiError> {
    let is_local_plaintext = match peer {
        Peer::Unix(_) => true,
        Peer::Tcp { loopback, tls, .. } => loopback && !tls,
    };

    // Browsers always send the header, but the checks of load balancers may not.
    let host = request.headers().get(HOST);
    if is_local_plaintext && host.is_some_and(|host| may_be_public_name(host.as_bytes())) {
        let reason =
            "the Host header must be an IP address, or a name without a dot such as localhost";
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }

    Ok(request)
}

/// Whether `host` could be a name in the public DNS: it has a dot, and is not an IP address.
fn may_be_public_name(host: &[u8]) -> bool {
    if !host.contains(&b'.') {
        return false;
    }
    let Ok(authority) = Authority::try_from(host) else {
        return true;
    };

    let name = authority.host().trim_matches(['[', ']']);
    name.parse::<IpAddr>().is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "0123456789abcdef";

    fn tcp(loopback: bool, tls: bool) -> Peer {
        Peer::Tcp {
            address: ([127, 0, 0, 1], 50000).into(),
            loopback,
            tls,
        }
    }

    fn authorize(peer: Peer, configured: &str, header: &str) -> u16 {
        let headers = HeaderMap::from_iter([(AUTHORIZATION, header.parse().unwrap())]);
        let result = peer.authorize_command(&headers, ApiToken::new(configured).as_ref());
        result.map_or_else(|error| error.status.as_u16(), |()| 200)
    }

    #[test]
    fn only_root_commands_over_the_socket() {
        let (daemon, _) = hamesh_trust::trusted_path::daemon_ids();
        for (user, expected) in [(Uid::from_raw(0), 200), (daemon, 403)] {
            assert_eq!(authorize(Peer::Unix(user), "", ""), expected);
            assert_eq!(
                authorize(Peer::Unix(user), TOKEN, &format!("Bearer {TOKEN}")),
                expected
            );
        }
    }

    #[test]
    fn commands_over_tcp_need_the_token_and_a_private_connection() {
        let valid = format!("bearer {TOKEN}");
        assert_eq!(authorize(tcp(true, false), TOKEN, &valid), 200);
        assert_eq!(authorize(tcp(false, true), TOKEN, &valid), 200);
        assert_eq!(authorize(tcp(false, false), TOKEN, &valid), 403);
        assert_eq!(authorize(tcp(true, true), "", "Bearer "), 403);
        for invalid in [
            "",
            "Bearer ",
            TOKEN,
            &format!("Basic {TOKEN}"),
            &format!("{valid}0"),
        ] {
            assert_eq!(
                authorize(tcp(true, false), TOKEN, invalid),
                401,
                "{invalid}"
            );
        }
    }

    #[tokio::test]
    async fn public_host_name_is_refused_on_loopback_without_tls() {
        let is_accepted = async |peer, host: &str| {
            let request = Request::builder()
                .header(HOST, host)
                .body(Default::default())
                .unwrap();
            check_host(Extension(peer), request).await.is_ok()
        };
        for host in [
            "localhost",
            "localhost:9746",
            "lb1",
            "127.0.0.1:9746",
            "[::1]:9746",
            "[::ffff:127.0.0.1]",
        ] {
            assert!(is_accepted(tcp(true, false), host).await, "{host}");
        }
        for host in [
            "example.com:9746",
            "127.0.0.1.example.com",
            "localhost.example.com",
            "example.",
        ] {
            assert!(!is_accepted(tcp(true, false), host).await, "{host}");
            assert!(
                !is_accepted(Peer::Unix(Uid::effective()), host).await,
                "{host}"
            );
            assert!(
                is_accepted(tcp(true, true), host).await
                    && is_accepted(tcp(false, false), host).await,
                "{host}"
            );
        }
    }
}
