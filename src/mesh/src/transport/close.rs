//! The application error codes and reason phrases with which a node closes a QUIC connection.

use quinn::{Connection, ConnectionError, Endpoint, VarInt};

/// Why a node closes a connection.
///
/// Peers of other versions recognise the code and the phrase, so neither may change.
/// `tests/formats/golden/close-reasons.txt` lists them.
#[derive(Debug)]
pub(crate) enum CloseReason {
    // Connections between members.
    Stopping,
    /// The connection only had to show which node has an address.
    Identified,
    /// The membership handshake has failed. The text is for the peer's operator.
    Refused(String),
    UnsupportedProtocol,
    MemberRemoved,
    /// The member was removed, or has another address or key.
    MemberChanged,
    NewerConnection,
    PeerRestarted,
    OtherLog,

    // Joins by token, and their dial-backs.
    JoinDone,
    /// A join request receives no response. The text is for the peer's operator.
    JoinFailed(String),
    TooManyNonMembers,
    NoJoinRequest,
    JoinTimedOut,

    // Joins by secret.
    ExchangeEnded,
    /// The client's proof is wrong.
    OtherSecret,
    /// The server is a member without a secret.
    NoSecret,
}

impl CloseReason {
    pub fn close(&self, connection: &Connection) {
        let (code, phrase) = self.encode();
        connection.close(code, phrase.as_bytes());
    }

    /// Closes all connections of `endpoint`, which then accepts no new ones.
    pub fn close_all(&self, endpoint: &Endpoint) {
        let (code, phrase) = self.encode();
        endpoint.close(code, phrase.as_bytes());
    }

    /// Whether `error` is the peer's close for this reason.
    pub fn caused(&self, error: &ConnectionError) -> bool {
        let ConnectionError::ApplicationClosed(close) = error else {
            return false;
        };

        let (code, phrase) = self.encode();
        close.error_code == code && close.reason == phrase.as_bytes()
    }

    fn encode(&self) -> (VarInt, &str) {
        let (code, phrase) = match self {
            Self::Stopping => (0, "this node is stopping"),
            Self::Identified => (0, "identified"),
            Self::Refused(text) => (1, text.as_str()),
            Self::UnsupportedProtocol => (1, "unsupported protocol"),
            Self::MemberRemoved => (1, "no longer a member"),
            Self::MemberChanged => (1, "no longer a member with this address and key"),
            Self::NewerConnection => (3, "superseded by a newer connection"),
            Self::PeerRestarted => (3, "superseded by a restart"),
            Self::OtherLog => (3, "the node has begun another log"),
            Self::JoinDone => (0, "done"),
            Self::JoinFailed(text) => (4, text.as_str()),
            Self::TooManyNonMembers => (4, "too many unauthenticated connections, try again"),
            Self::NoJoinRequest => (4, "no join request in time"),
            Self::JoinTimedOut => (4, "the join took too long"),
            Self::ExchangeEnded => (0, ""),
            Self::OtherSecret => (16, ""),
            Self::NoSecret => (17, ""),
        };
        (VarInt::from_u32(code), phrase)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::golden;

    fn samples() -> [CloseReason; 17] {
        [
            CloseReason::Stopping,
            CloseReason::Identified,
            CloseReason::Refused("text".to_owned()),
            CloseReason::UnsupportedProtocol,
            CloseReason::MemberRemoved,
            CloseReason::MemberChanged,
            CloseReason::NewerConnection,
            CloseReason::PeerRestarted,
            CloseReason::OtherLog,
            CloseReason::JoinDone,
            CloseReason::JoinFailed("text".to_owned()),
            CloseReason::TooManyNonMembers,
            CloseReason::NoJoinRequest,
            CloseReason::JoinTimedOut,
            CloseReason::ExchangeEnded,
            CloseReason::OtherSecret,
            CloseReason::NoSecret,
        ]
    }

    #[test]
    fn close_reasons_match_golden_file() {
        let mut actual = String::new();
        for reason in samples() {
            let (code, phrase) = reason.encode();
            actual += &format!("{reason:?} {} {phrase:?}\n", code.into_inner());
        }

        let golden = golden::read_text("close-reasons.txt", &actual);
        assert_eq!(actual, golden, "see tests/formats/README.md");
    }

    #[test]
    fn peer_recognises_only_the_reason_that_was_sent() {
        for (index, sent) in samples().iter().enumerate() {
            let (error_code, phrase) = sent.encode();
            let reason = phrase.to_owned().into();
            let error =
                ConnectionError::ApplicationClosed(quinn::ApplicationClose { error_code, reason });

            for (other_index, other) in samples().iter().enumerate() {
                assert_eq!(
                    other.caused(&error),
                    other_index == index,
                    "{sent:?}, {other:?}"
                );
            }
        }
    }
}
