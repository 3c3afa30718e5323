//! Derives a [`FailureCause`] from the errors of QUIC, TLS and the membership handshake.

use super::close::CloseReason;
use super::failure::FailureCause;
use super::handshake::{HandshakeError, HandshakeRefusal};
use super::quic::describe;
use quinn::{ConnectionError, TransportErrorCode};
use rustls::AlertDescription;

impl FailureCause {
    /// Classifies a failure of the membership handshake.
    pub(super) fn of_handshake(error: &HandshakeError) -> Self {
        use HandshakeRefusal::{KeyMismatch, RevokedKey};

        match error {
            HandshakeError::Connection(error) => Self::of_connection(error),
            HandshakeError::Malformed(_) => Self::OtherVersion(error.to_string()),
            HandshakeError::RefusedByPeer(HandshakeRefusal::Unknown) => Self::NotMember,
            HandshakeError::Refused(KeyMismatch(_) | RevokedKey(_)) => {
                Self::PeerKeyRefused(error.to_string())
            }
            HandshakeError::RefusedByPeer(KeyMismatch(_) | RevokedKey(_)) => {
                Self::OwnKeyRefused(error.to_string())
            }
            HandshakeError::Refused(reason) | HandshakeError::RefusedByPeer(reason) => {
                if matches!(reason, HandshakeRefusal::FormatMismatch { .. }) {
                    Self::OtherVersion(error.to_string())
                } else {
                    Self::Other(error.to_string())
                }
            }
            HandshakeError::Frame(_) => Self::Other(error.to_string()),
        }
    }

    /// Classifies the end of a QUIC connection or of its TLS handshake.
    pub(crate) fn of_connection(error: &ConnectionError) -> Self {
        let cause = match error {
            ConnectionError::TimedOut => Some(Self::TimedOut),
            ConnectionError::VersionMismatch => Some(Self::OtherVersion(error.to_string())),
            ConnectionError::TransportError(error) => Self::of_own_alert(error.code),
            // An endpoint refuses new connections only while its process is stopping.
            ConnectionError::ConnectionClosed(close)
                if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
            {
                Some(Self::PortClosed)
            }
            ConnectionError::ConnectionClosed(close) => Self::of_peer_alert(close.error_code),
            ConnectionError::ApplicationClosed(_) => CloseReason::Stopping
                .caused(error)
                .then_some(Self::PortClosed),
            ConnectionError::Reset
            | ConnectionError::LocallyClosed
            | ConnectionError::CidsExhausted => None,
        };
        cause.unwrap_or_else(|| Self::Other(describe(error)))
    }

    /// Interprets a TLS alert with which this node has rejected the server's certificate.
    fn of_own_alert(code: TransportErrorCode) -> Option<Self> {
        if is_alert(code, AlertDescription::BadCertificate) {
            return Some(Self::OtherMember);
        }
        if is_signed_by_other_ca(code) {
            return Some(Self::OtherCa);
        }
        is_alert(code, AlertDescription::UnknownCA).then_some(Self::OtherCluster)
    }

    /// Interprets a TLS alert from the server.
    fn of_peer_alert(code: TransportErrorCode) -> Option<Self> {
        if is_signed_by_other_ca(code) {
            return Some(Self::OtherCa);
        }
        is_alert(code, AlertDescription::NoApplicationProtocol)
            .then(|| Self::OtherVersion("it supports none of this node's protocols".to_owned()))
    }
}

/// All CAs of a cluster have the same name, so a certificate from another one has a bad signature.
fn is_signed_by_other_ca(code: TransportErrorCode) -> bool {
    is_alert(code, AlertDescription::DecryptError)
}

/// Whether `code` carries the TLS `alert` (RFC 9001 section 4.8).
fn is_alert(code: TransportErrorCode, alert: AlertDescription) -> bool {
    code == TransportErrorCode::crypto(alert.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;

    #[test]
    fn only_a_refusal_by_the_peer_means_that_this_node_is_no_member() {
        let by_peer = HandshakeError::RefusedByPeer(HandshakeRefusal::Unknown);
        let cause = FailureCause::of_handshake(&by_peer);
        assert_eq!(cause, FailureCause::NotMember);
        assert_eq!(cause.to_string(), by_peer.to_string());

        let own = HandshakeError::Refused(HandshakeRefusal::Unknown);
        assert_ne!(FailureCause::of_handshake(&own), FailureCause::NotMember);
    }

    #[test]
    fn refused_key_is_attributed_to_its_owner() {
        let refusals = [HandshakeRefusal::KeyMismatch, HandshakeRefusal::RevokedKey];
        for refusal in refusals.map(|refusal| refusal("lb2".to_owned())) {
            let own = FailureCause::of_handshake(&HandshakeError::Refused(refusal.clone()));
            let by_peer = FailureCause::of_handshake(&HandshakeError::RefusedByPeer(refusal));

            assert_matches!(own, FailureCause::PeerKeyRefused(_));
            assert_matches!(by_peer, FailureCause::OwnKeyRefused(_));
        }
    }

    #[test]
    fn unknown_protocol_is_reported_as_another_version() {
        let alert = TransportErrorCode::crypto(AlertDescription::NoApplicationProtocol.into());
        let no_protocol = FailureCause::of_peer_alert(alert).unwrap();
        let other_quic = FailureCause::of_connection(&ConnectionError::VersionMismatch);

        for cause in [no_protocol, other_quic] {
            let message = cause.to_string();
            assert!(message.contains("another version of hamesh"), "{message}");
            assert_matches!(cause, FailureCause::OtherVersion(_));
        }
    }
}
