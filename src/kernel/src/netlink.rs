//! A route netlink client whose requests always end: with a result, an error or a timeout.

mod message;

pub(super) use message::Message;

use super::error::KernelError;
use super::thread::lock;
use futures_util::StreamExt;
use hamesh_state::address::Family;
use libc::NETLINK_ROUTE;
use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage,
    NetlinkPayload,
};
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::SocketAddr;
use rtnetlink::proto::{ConnectionHandle, NetlinkProtoError, new_connection};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Marks the routes and rules that hamesh added. 112 is the IP protocol number of VRRP.
pub(super) const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(112);

/// The longest wait for a reply, or for the next part of a dump. It includes the time behind
/// thousands of queued requests.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after the first interrupted dump. Each further one is twice as long.
const FIRST_DUMP_PAUSE: Duration = Duration::from_millis(1);
const MAX_DUMP_ATTEMPTS: u32 = 11;

/// A connection, driven by a task on the current tokio runtime. The next request replaces one that
/// has failed.
#[derive(Clone, Debug)]
pub(super) struct Netlink {
    handle: Arc<Mutex<ConnectionHandle<Message>>>,
    is_strict: bool,
}

/// Whether the kernel's table has stayed the same during a dump.
#[derive(PartialEq, Eq)]
enum Consistency {
    Consistent,
    /// Entries may be missing (`NLM_F_DUMP_INTR`).
    Interrupted,
}

impl Netlink {
    pub(super) fn connect() -> io::Result<Self> {
        Self::new(false)
    }

    /// Like [`Self::connect`], but the kernel applies the header of a dump request as a filter.
    /// Fails before Linux 4.20.
    pub(super) fn connect_strict() -> io::Result<Self> {
        Self::new(true)
    }

    fn new(is_strict: bool) -> io::Result<Self> {
        Ok(Self {
            handle: Arc::new(Mutex::new(open(is_strict)?)),
            is_strict,
        })
    }

    /// Sends `message` and waits for the acknowledgement.
    pub(super) async fn execute(&self, message: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
        let exchange = self.exchange(message, NLM_F_ACK | flags, drop);
        exchange.await.map(drop)
    }

    /// Like [`Self::execute`]. `operation` describes the request in errors.
    pub(super) async fn request(
        &self,
        message: RouteNetlinkMessage,
        flags: u16,
        operation: String,
    ) -> Result<(), KernelError> {
        let result = self.execute(message, flags).await;
        result.map_err(|error| KernelError::new(operation, error))
    }

    /// Sends a request for one object, and returns the reply.
    pub(super) async fn get(
        &self,
        message: RouteNetlinkMessage,
    ) -> io::Result<RouteNetlinkMessage> {
        let mut reply = None;
        self.exchange(message, NLM_F_ACK, |message| reply = Some(message))
            .await?;
        reply.ok_or_else(|| io::Error::other("the kernel's reply cannot be decoded"))
    }

    /// Returns the results of `select` for all objects. A dump that a change interrupts is repeated.
    pub(super) async fn dump<T>(
        &self,
        message: RouteNetlinkMessage,
        select: impl Fn(RouteNetlinkMessage) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        for attempt in 0..MAX_DUMP_ATTEMPTS {
            if attempt > 0 {
                sleep(FIRST_DUMP_PAUSE * (1 << (attempt - 1))).await;
            }

            let mut items = Vec::new();
            let collect = |reply| items.extend(select(reply));
            if self.exchange(message.clone(), NLM_F_DUMP, collect).await? == Consistency::Consistent
            {
                return Ok(items);
            }
        }

        Err(io::Error::other("the kernel's list keeps changing"))
    }

    /// Sends `message`, and passes each reply to `receive` until the kernel reports the end.
    async fn exchange(
        &self,
        message: RouteNetlinkMessage,
        flags: u16,
        mut receive: impl FnMut(RouteNetlinkMessage),
    ) -> io::Result<Consistency> {
        let mut header = NetlinkHeader::default();
        header.flags = NLM_F_REQUEST | flags;
        let payload = NetlinkPayload::InnerMessage(Message(Some(message)));
        let request = NetlinkMessage::new(header, payload);

        let mut replies = {
            let kernel = SocketAddr::new(0, 0);
            let mut handle = lock(&self.handle);
            match handle.request(request.clone(), kernel) {
                Ok(replies) => replies,
                Err(_) => {
                    *handle = open(self.is_strict)?;
                    handle.request(request, kernel).map_err(into_io_error)?
                }
            }
        };

        let mut consistency = Consistency::Consistent;
        loop {
            let Ok(reply) = timeout(REPLY_TIMEOUT, replies.next()).await else {
                // An unfinished dump would make the kernel refuse all others on this socket.
                *lock(&self.handle) = open(self.is_strict)?;
                return Err(io::ErrorKind::TimedOut.into());
            };
            let reply = reply
                .ok_or_else(|| io::Error::other("the netlink connection has failed"))?
                .map_err(into_io_error)?;

            if reply.header.flags & NLM_F_DUMP_INTR != 0 {
                consistency = Consistency::Interrupted;
            }
            let code = match reply.payload {
                NetlinkPayload::InnerMessage(Message(Some(message))) => {
                    receive(message);
                    continue;
                }
                NetlinkPayload::Error(error) => error.code,
                // A dump that has failed ends with the error code.
                NetlinkPayload::Done(done) => done.code.unwrap_or(0).min(0),
                NetlinkPayload::Overrun(_) => -libc::ENOBUFS,
                NetlinkPayload::InnerMessage(_) | NetlinkPayload::Noop | _ => continue,
            };

            return match code {
                0 => Ok(consistency),
                _ => Err(io::Error::from_raw_os_error(-code)),
            };
        }
    }
}

fn open(is_strict: bool) -> io::Result<ConnectionHandle<Message>> {
    let (mut connection, handle, _) = new_connection(NETLINK_ROUTE).map_err(into_io_error)?;
    if is_strict {
        connection.set_netlink_strict_chk(true)?;
    }

    // Without the final message, a failed connection would look like a success.
    connection.set_forward_ack(true);
    connection.set_forward_done(true);
    tokio::spawn(connection);
    Ok(handle)
}

/// Keeps the error number of a failed socket call, by which callers select their advice.
pub(super) fn into_io_error(error: NetlinkProtoError) -> io::Error {
    if let NetlinkProtoError::SocketIo(error) = error {
        error
    } else {
        io::Error::other(error)
    }
}

pub(super) fn address_family(family: Family) -> AddressFamily {
    match family {
        Family::V4 => AddressFamily::Inet,
        Family::V6 => AddressFamily::Inet6,
    }
}
