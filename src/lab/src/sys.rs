//! System calls for which the dependencies have no safe wrapper.
#![allow(
    unsafe_code,
    reason = "these system calls and inherited file descriptors have no safe wrapper here"
)]

use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use std::io;
use std::mem::size_of;
use std::net::TcpListener;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::time::Duration;

/// Opens a non-blocking packet socket that receives all incoming frames of an interface.
///
/// # Errors
/// EPERM without CAP_NET_RAW in the namespace, or ENODEV for an unknown index.
pub fn packet_socket(ifindex: u32) -> io::Result<Socket> {
    // Protocol 0 keeps the socket from receiving frames of other interfaces before it is bound.
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(0)))?;
    socket.set_nonblocking(true)?;
    let on: libc::c_int = 1;
    // SAFETY: the option takes an int; the pointer is valid for its size during the call.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_IGNORE_OUTGOING,
            (&raw const on).cast(),
            socklen(size_of::<libc::c_int>()),
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    let index = i32::try_from(ifindex).map_err(|_| io::ErrorKind::InvalidInput)?;
    let all = u16::try_from(libc::ETH_P_ALL).map_err(|_| io::ErrorKind::InvalidInput)?;
    let family = u16::try_from(libc::AF_PACKET).map_err(|_| io::ErrorKind::InvalidInput)?;
    // SAFETY: the storage is zeroed, larger than sockaddr_ll and aligned for every sockaddr; the
    // length is set.
    let ((), address) = unsafe {
        SockAddr::try_init(|storage, length| {
            let address = storage.cast::<libc::sockaddr_ll>();
            (*address).sll_family = family;
            (*address).sll_protocol = all.to_be();
            (*address).sll_ifindex = index;
            *length = socklen(size_of::<libc::sockaddr_ll>());
            Ok(())
        })?
    };
    socket.bind(&address)?;
    Ok(socket)
}

fn socklen(size: usize) -> libc::socklen_t {
    libc::socklen_t::try_from(size).unwrap_or(libc::socklen_t::MAX)
}

/// Takes ownership of a listener that this process has inherited, and keeps its children from
/// inheriting it.
pub(crate) fn inherit_listener(descriptor: RawFd) -> io::Result<TcpListener> {
    // SAFETY: F_GETFD and F_SETFD access no memory. Rust opens every descriptor with FD_CLOEXEC, so
    // an open descriptor without the flag has no owner in this process, and setting the flag makes
    // a second call fail.
    unsafe {
        if libc::fcntl(descriptor, libc::F_GETFD) != 0
            || libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) != 0
        {
            return Err(io::Error::other(format!(
                "file descriptor {descriptor} was not inherited"
            )));
        }
        Ok(TcpListener::from_raw_fd(descriptor))
    }
}

// linux/ethtool.h
const ETHTOOL_STXCSUM: u32 = 0x17;
const ETHTOOL_STSO: u32 = 0x1f;
const ETHTOOL_SGSO: u32 = 0x24;

#[repr(C)]
struct EthtoolValue {
    cmd: u32,
    data: u32,
}

/// Disables checksum and segmentation offloads on an interface in the calling thread's network
/// namespace. A veth would otherwise pass oversized frames with incomplete checksums to the switch.
///
/// # Errors
/// SIOCETHTOOL fails, for example with ENODEV for an unknown name.
pub fn disable_offloads(interface: &str) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    for cmd in [ETHTOOL_STXCSUM, ETHTOOL_STSO, ETHTOOL_SGSO] {
        let mut value = EthtoolValue { cmd, data: 0 };
        // SAFETY: ifreq is plain data, all zeroes are a valid value of it.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        if interface.len() >= request.ifr_name.len() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        for (to, from) in request.ifr_name.iter_mut().zip(interface.bytes()) {
            *to = libc::c_char::from_ne_bytes([from]);
        }
        request.ifr_ifru.ifru_data = (&raw mut value).cast();
        // SAFETY: the request and the value it points to live through the call, with the layouts of
        // the kernel's headers.
        if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL, &raw mut request) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// The real-time priority of switches and clients. It is below that of hamesh's lease thread.
pub const LAB_THREAD_PRIORITY: i32 = 10;

/// Switches the calling thread to SCHED_FIFO with this priority.
///
/// # Errors
/// EPERM without CAP_SYS_NICE in the initial user namespace.
pub fn set_realtime_priority(priority: i32) -> io::Result<()> {
    let parameters = libc::sched_param {
        sched_priority: priority,
    };
    // SAFETY: thread 0 is the caller, the parameters live through the call.
    if unsafe {
        libc::sched_setscheduler(
            0,
            libc::SCHED_FIFO | libc::SCHED_RESET_ON_FORK,
            &raw const parameters,
        )
    } != 0
    {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// The CPU time of all threads of a process, including those that have exited.
pub(crate) fn process_cpu_time(id: u32) -> io::Result<Duration> {
    let id = libc::pid_t::try_from(id).map_err(|_| io::ErrorKind::InvalidInput)?;
    let (mut clock, mut time) = (
        0,
        libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        },
    );
    // SAFETY: each call writes one value through a pointer to a local variable of that type.
    if unsafe {
        libc::clock_getcpuclockid(id, &raw mut clock) != 0
            || libc::clock_gettime(clock, &raw mut time) != 0
    } {
        return Err(io::Error::from_raw_os_error(libc::ESRCH));
    }
    Ok(Duration::new(
        time.tv_sec.try_into().unwrap_or(0),
        time.tv_nsec.try_into().unwrap_or(0),
    ))
}

/// The size of a memory page in bytes.
pub(crate) fn page_size() -> u64 {
    // SAFETY: sysconf accesses no memory of the caller.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.unsigned_abs()
}
