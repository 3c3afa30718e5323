//! Message framing on QUIC streams: `[kind: u8][length: u32, big-endian][body]`.
//!
//! The length is checked against the limit for its kind before any memory is allocated.

use futures_util::FutureExt;
use quinn::{RecvStream, SendStream, VarInt};

/// The kind byte of join requests and responses.
pub(crate) const JOIN_KIND: u8 = 32;
/// The maximum size of a join request, in bytes.
pub(crate) const JOIN_REQUEST_LIMIT: usize = 16 << 10;
/// The maximum size of a join response, which contains the member list or cluster.toml.
pub(crate) const JOIN_RESPONSE_LIMIT: usize = 4 << 20;

/// The size of the kind and the length, in bytes.
const HEADER_SIZE: usize = 5;
/// The STOP_SENDING code for a rejected message.
const REJECTED: VarInt = VarInt::from_u32(2);

/// The subsystem that a message between members belongs to.
#[derive(Clone, Copy, Debug, derive_more::Display, PartialEq, Eq, Hash)]
#[display(rename_all = "lowercase")]
pub enum MessageKind {
    /// A Raft RPC.
    Raft = 16,
    /// A cluster request, such as a proposal for the leader.
    Request = 18,
    /// A gossip message.
    Gossip = 20,
}

impl MessageKind {
    const ALL: [Self; 3] = [Self::Raft, Self::Request, Self::Gossip];

    /// The byte on the wire.
    pub const fn byte(self) -> u8 {
        self as u8
    }

    /// The maximum body size of a request or response, in bytes.
    pub const fn limit(self) -> usize {
        match self {
            Self::Raft => hamesh_raft::MAX_MESSAGE,
            Self::Request => 1 << 20,
            Self::Gossip => 1 << 16,
        }
    }

    /// The QUIC stream priority. Higher values are sent first.
    pub const fn priority(self) -> i32 {
        match self {
            Self::Raft => 10,
            Self::Request => 0,
            Self::Gossip => -10,
        }
    }

    /// The inverse of [`Self::byte`].
    pub fn from_byte(byte: u8) -> Result<Self, FrameError> {
        Self::ALL
            .into_iter()
            .find(|kind| kind.byte() == byte)
            .ok_or(FrameError::Kind(byte))
    }
}

/// A message that has been read from a stream.
#[derive(Debug)]
pub(crate) struct Frame {
    /// The first byte of the header. In the response to a call, it is the status.
    pub kind: u8,
    pub body: Vec<u8>,
}

/// An error while reading or writing a message.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("message of {len} bytes exceeds the limit of {limit}")]
    TooLong { len: usize, limit: usize },
    #[error("unexpected message kind {0}")]
    Kind(u8),
    #[error(transparent)]
    Read(#[from] quinn::ReadExactError),
    #[error(transparent)]
    Write(#[from] quinn::WriteError),
}

/// Returns a `limit_for` argument for [`read`] that accepts only one kind.
pub(crate) fn only(expected: u8, limit: usize) -> impl Fn(u8) -> Result<usize, FrameError> {
    move |kind| {
        if kind == expected {
            Ok(limit)
        } else {
            Err(FrameError::Kind(kind))
        }
    }
}

/// Writes one message. The stream stays open.
pub(crate) async fn write(send: &mut SendStream, kind: u8, body: &[u8]) -> Result<(), FrameError> {
    let len = u32::try_from(body.len()).map_err(|_| FrameError::TooLong {
        len: body.len(),
        limit: usize::try_from(u32::MAX).unwrap_or(usize::MAX),
    })?;
    let mut header = [0; HEADER_SIZE];
    header[0] = kind;
    header[1..].copy_from_slice(&len.to_be_bytes());

    send.write_all(&header).await?;
    send.write_all(body).await?;
    Ok(())
}

/// Reads one message. `limit_for` returns the maximum body size for a kind, or rejects the kind.
///
/// If the message is rejected or too long, the stream is stopped.
pub(crate) async fn read(
    recv: &mut RecvStream,
    limit_for: impl Fn(u8) -> Result<usize, FrameError>,
) -> Result<Frame, FrameError> {
    let mut header = [0; HEADER_SIZE];
    recv.read_exact(&mut header).await?;
    let [kind, length @ ..] = header;
    let len = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);

    let rejection = match limit_for(kind) {
        Ok(limit) if len > limit => Some(FrameError::TooLong { len, limit }),
        Ok(_) => None,
        Err(error) => Some(error),
    };
    if let Some(error) = rejection {
        // This fails only if the stream is already closed.
        recv.stop(REJECTED).ok();
        return Err(error);
    }

    let mut body = vec![0; len];
    recv.read_exact(&mut body).await?;
    Ok(Frame { kind, body })
}

/// Like [`read`], but also consumes the end of the stream. Dropping the stream would otherwise send
/// STOP_SENDING, which costs a packet in each direction.
pub(crate) async fn read_last(
    recv: &mut RecvStream,
    limit_for: impl Fn(u8) -> Result<usize, FrameError>,
) -> Result<Frame, FrameError> {
    let message = read(recv, limit_for).await?;
    // Do not wait: the FIN may have been lost separately.
    recv.read(&mut [0]).now_or_never();
    Ok(message)
}

/// Like [`write()`], but also finishes the stream unless it is already closed.
pub(crate) async fn write_last(
    send: &mut SendStream,
    kind: u8,
    body: &[u8],
) -> Result<(), FrameError> {
    let result = write(send, kind, body).await;
    send.finish().ok();
    result
}
