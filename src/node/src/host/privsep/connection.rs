//! Messages and file descriptors on Unix sockets. A message is its length as a 32-bit integer,
//! followed by the result of [`encode_unversioned`].

use hamesh_model::serial_error::SerialError;
use hamesh_state::codec::{decode_unversioned, encode_unversioned};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read};
use std::marker::PhantomData;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream as BlockingStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The size limit for a request to the supervisor. It allows for the text of a `cluster.toml`.
pub const MAX_REQUEST_BYTES: u32 = 4 << 20;

/// The bytes that the messages of all open connections may have together in the supervisor.
static RECEIVE_BUDGET: Semaphore = Semaphore::const_new(32 << 20);

/// The field of a message that gives the type of its reply. It has no bytes on the wire.
///
/// Only a call creates one, and the reply consumes it, so both processes use the same `T`. A
/// `Reply<OwnedFd>` stands for a file descriptor.
#[derive(Debug, Serialize, Deserialize)]
pub struct Reply<T>(pub(super) PhantomData<fn() -> T>);

/// Like [`Reply`], for a request that is followed by any number of messages of the supervisor.
#[derive(Debug, Serialize, Deserialize)]
pub struct Updates<T>(PhantomData<fn() -> T>);

/// The supervisor's end of the socket over which connections arrive.
#[derive(Debug)]
pub struct Listener(UnixStream);

impl Listener {
    /// Creates a socket pair. Returns the listener and the other end, which becomes the
    /// daemon's standard input.
    pub fn new() -> io::Result<(Self, OwnedFd)> {
        let (supervisor_end, daemon_end) = socketpair(
            AddressFamily::UNIX,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )?;
        let connection = Connection::new(supervisor_end.into())?;
        Ok((Self(connection.stream), daemon_end))
    }

    /// Waits for a connection. Fails with `UnexpectedEof` once the daemon has exited. Cancel safe.
    pub async fn accept(&self) -> io::Result<Connection> {
        let descriptor = self
            .0
            .async_io(Interest::READABLE, || receive_descriptor(self.0.as_fd()))
            .await?;
        Connection::new(descriptor.into())
    }
}

/// One request, its reply, and any messages that follow them.
#[derive(Debug)]
pub struct Connection {
    stream: UnixStream,
    /// The share of [`RECEIVE_BUDGET`] for the largest message that has been received.
    reserved: Option<SemaphorePermit<'static>>,
}

impl Connection {
    /// Registers one end of a socket pair with the current runtime.
    pub fn new(stream: BlockingStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream: UnixStream::from_std(stream)?,
            reserved: None,
        })
    }

    /// Sends one message.
    pub async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.stream.write_all(&encode(message)?).await
    }

    /// Waits for one message of the supervisor.
    async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let length = self.stream.read_u32_le().await.map_err(explain_closure)?;
        self.read_body(length).await
    }

    /// Waits for one message of the daemon. Fails without reading it if it has more than `limit`
    /// bytes, or if the daemon's other connections have used up the supervisor's memory for
    /// messages.
    pub async fn receive_up_to<T: DeserializeOwned>(&mut self, limit: u32) -> io::Result<T> {
        let length = self.stream.read_u32_le().await.map_err(explain_closure)?;
        if length > limit {
            return Err(ErrorKind::FileTooLarge.into());
        }

        let reserved = self.reserved.as_ref();
        if length as usize > reserved.map_or(0, SemaphorePermit::num_permits) {
            let permit = RECEIVE_BUDGET.try_acquire_many(length);
            self.reserved = Some(permit.map_err(|_| ErrorKind::OutOfMemory)?);
        }

        self.read_body(length).await
    }

    async fn read_body<T: DeserializeOwned>(&mut self, length: u32) -> io::Result<T> {
        let mut body = Vec::new();
        (&mut self.stream)
            .take(length.into())
            .read_to_end(&mut body)
            .await?;
        decode(&body)
    }

    /// Sends the result of `message`, and waits for the [reply](Self::reply).
    pub async fn call<T: DeserializeOwned, M: Serialize>(
        &mut self,
        message: impl FnOnce(Reply<T>) -> M,
    ) -> io::Result<T> {
        self.send(&message(Reply(PhantomData))).await?;
        Ok(self.receive::<Result<T, SerialError>>().await??)
    }

    /// Like [`Self::call`], but does not receive the descriptor of the reply. For tests.
    pub async fn call_for_descriptor<M: Serialize>(
        &mut self,
        message: impl FnOnce(Reply<OwnedFd>) -> M,
    ) -> io::Result<()> {
        self.call(|_| message(Reply(PhantomData))).await
    }

    /// Answers the last message.
    pub async fn reply<T: Serialize>(
        &mut self,
        _: Reply<T>,
        result: io::Result<T>,
    ) -> io::Result<()> {
        self.send(&result.map_err(|error| SerialError::from(&error)))
            .await
    }

    /// Answers the last message with a file descriptor.
    pub async fn reply_with_descriptor(
        &mut self,
        _: Reply<OwnedFd>,
        result: io::Result<OwnedFd>,
    ) -> io::Result<()> {
        let status = Reply::<()>(PhantomData);
        match result {
            Ok(descriptor) => {
                self.reply(status, Ok(())).await?;
                send_descriptor(self.stream.as_fd(), descriptor.as_fd(), SendFlags::empty())
            }
            Err(error) => self.reply(status, Err(error)).await,
        }
    }

    /// Sends the result of `message`, and returns the argument for [`Self::receive_update`].
    pub async fn subscribe<T, M: Serialize>(
        &mut self,
        message: impl FnOnce(Updates<T>) -> M,
    ) -> io::Result<Updates<T>> {
        self.send(&message(Updates(PhantomData))).await?;
        Ok(Updates(PhantomData))
    }

    /// Sends the value of `values` to the subscriber, at once and after each change.
    pub async fn send_updates<T: Serialize + Clone>(
        &mut self,
        _: Updates<T>,
        mut values: watch::Receiver<T>,
    ) -> io::Result<()> {
        values.mark_changed();
        loop {
            tokio::select! {
                Ok(()) = values.changed() => {}
                () = self.closed() => return Ok(()),
            }

            let current = values.borrow_and_update().clone();
            self.send(&current).await?;
        }
    }

    /// Waits for the next update.
    pub async fn receive_update<T: DeserializeOwned>(&mut self, _: &Updates<T>) -> io::Result<T> {
        self.receive().await
    }

    /// Returns when the other process closes the connection or sends anything.
    pub async fn closed(&mut self) {
        self.stream.read_u8().await.ok();
    }

    /// Returns the socket.
    pub fn into_stream(self) -> UnixStream {
        self.stream
    }
}

/// Serializes `message`, with its length in front.
pub(super) fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let body = encode_unversioned(message).map_err(io::Error::other)?;
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    Ok([&length.to_le_bytes()[..], &body].concat())
}

/// Deserializes a message whose length prefix has been removed.
pub(super) fn decode<T: DeserializeOwned>(body: &[u8]) -> io::Result<T> {
    decode_unversioned(body).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

/// Splits `bytes` into the body of the first message and the rest, if that message is complete.
pub(super) fn split_message(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

/// Reads a [reply](Connection::reply), but not the descriptor that may follow it.
pub(super) fn read_reply<T: DeserializeOwned>(mut stream: &BlockingStream) -> io::Result<T> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).map_err(explain_closure)?;

    let mut body = Vec::new();
    stream
        .take(u32::from_le_bytes(length).into())
        .read_to_end(&mut body)?;
    Ok(decode::<Result<T, SerialError>>(&body)??)
}

/// Gives an `UnexpectedEof` a message that names the connection. Other errors are unchanged.
fn explain_closure(error: io::Error) -> io::Error {
    if error.kind() == ErrorKind::UnexpectedEof {
        io::Error::new(
            error.kind(),
            "the connection between the daemon and its supervisor was closed",
        )
    } else {
        error
    }
}

/// Passes `descriptor` over `socket`. It travels with a single byte of data, so concurrent senders
/// do not interleave.
pub(super) fn send_descriptor(
    socket: BorrowedFd<'_>,
    descriptor: BorrowedFd<'_>,
    flags: SendFlags,
) -> io::Result<()> {
    send_with_descriptor(socket, &[0], descriptor, flags)
}

/// Returns a socket that keeps `descriptors` open until [`unbundle`] takes them out of it.
pub fn bundle(descriptors: &[OwnedFd]) -> io::Result<OwnedFd> {
    let (sender, receiver) = BlockingStream::pair()?;
    for descriptor in descriptors {
        send_descriptor(sender.as_fd(), descriptor.as_fd(), SendFlags::DONTWAIT)?;
    }

    receiver.set_nonblocking(true)?;
    Ok(receiver.into())
}

/// Returns the descriptors in a [`bundle`]. Any other file has none.
pub fn unbundle(bundle: BorrowedFd<'_>) -> Vec<OwnedFd> {
    std::iter::from_fn(|| receive_descriptor(bundle).ok()).collect()
}

/// Sends `data` over a Unix socket, with `descriptor` attached.
pub fn send_with_descriptor(
    socket: BorrowedFd<'_>,
    data: &[u8],
    descriptor: BorrowedFd<'_>,
    flags: SendFlags,
) -> io::Result<()> {
    let descriptors = [descriptor];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));

    rustix::io::retry_on_intr(|| sendmsg(socket, &[IoSlice::new(data)], &mut control, flags))?;
    Ok(())
}

/// Receives a descriptor from [`send_descriptor`].
pub(super) fn receive_descriptor(socket: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let mut byte = [0];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);

    let receive = || {
        recvmsg(
            socket,
            &mut [IoSliceMut::new(&mut byte)],
            &mut control,
            RecvFlags::CMSG_CLOEXEC,
        )
    };
    if rustix::io::retry_on_intr(receive)?.bytes == 0 {
        return Err(explain_closure(ErrorKind::UnexpectedEof.into()));
    }

    let descriptor = control.drain().find_map(|message| {
        if let RecvAncillaryMessage::ScmRights(mut descriptors) = message {
            descriptors.next()
        } else {
            None
        }
    });
    // The kernel drops a descriptor that would exceed the receiver's limit.
    descriptor.ok_or_else(|| io::Error::from_raw_os_error(libc::EMFILE))
}
