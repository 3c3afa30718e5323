//! Derives a [`FailureCause`] from the errors of QUIC, TLS and the membership handshake.

use super::failure::FailureCause;
use super::handshake::{HandshakeError, HandshakeRefusal};
use super::quic::{STOP_REASON, describe};
use quinn::{ConnectionError, TransportErrorCode};
use rustls::AlertDescription;

/// In these functions, `own` is the state of this node's certificate by its own clock.
impl FailureCause {
    /// Classifies a failure of the membership handshake.
    pub(super) fn of_handshake(error: &HandshakeError, own: Validity) -> Self {
        match error {
            HandshakeError::Connection(error) => Self::of_connection(error, own),
            HandshakeError::Malformed(_) => Self::OtherVersion(error.to_string()),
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
    pub(crate) fn of_connection(error: &ConnectionError, own: Validity) -> Self {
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
            ConnectionError::ConnectionClosed(close) => Self::of_peer_alert(close.error_code, own),
            ConnectionError::ApplicationClosed(close) => {
                (close.reason == STOP_REASON).then_some(Self::PortClosed)
            }
            ConnectionError::Reset
            | ConnectionError::LocallyClosed
            | ConnectionError::CidsExhausted => None,
        };
        cause.unwrap_or_else(|| Self::Other(describe(error)))
    }

    /// Interprets a TLS alert with which this node has rejected the server's certificate.
    fn of_own_alert(code: TransportErrorCode) -> Option<Self> {
        if is_alert(code, AlertDescription::CertificateExpired) {
            return Some(Self::PeerCertificateExpired);
        }
        if is_alert(code, AlertDescription::BadCertificate) {
            return Some(Self::OtherMember);
        }
        is_alert(code, AlertDescription::UnknownCA).then_some(Self::OtherCluster)
    }

    /// Interprets a TLS alert from the server.
    fn of_peer_alert(code: TransportErrorCode, own: Validity) -> Option<Self> {
        if is_alert(code, AlertDescription::CertificateExpired) {
            return Some(match own {
                Validity::Valid => Self::PeerClockAhead,
                Validity::Expired => Self::OwnCertificateExpired,
            });
        }
        is_alert(code, AlertDescription::NoApplicationProtocol)
            .then(|| Self::OtherVersion("it supports none of this node's protocols".to_owned()))
    }
}

/// Whether a certificate has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Validity {
    Valid,
    Expired,
}

/// Whether `code` carries the TLS `alert` (RFC 9001 section 4.8).
pub(crate) fn is_alert(code: TransportErrorCode, alert: AlertDescription) -> bool {
    code == TransportErrorCode::crypto(alert.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_certificate_separates_an_expiry_from_a_wrong_clock() {
        let expired = TransportErrorCode::crypto(AlertDescription::CertificateExpired.into());
        let cause = |own| FailureCause::of_peer_alert(expired, own).unwrap();
        assert_eq!(cause(Validity::Valid), FailureCause::PeerClockAhead);
        assert_eq!(
            cause(Validity::Expired),
            FailureCause::OwnCertificateExpired
        );
    }
}
