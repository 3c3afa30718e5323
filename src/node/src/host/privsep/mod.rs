//! Privilege separation: how the daemon gives up root, and requests the operations that need it
//! from its supervisor.
//!
//! The daemon's standard input is a socket to the supervisor. For each [`Request`], the daemon
//! creates a socket pair and passes one end over it. Requests therefore need no identifiers, any
//! thread can make them, and closing the connection cancels one. Both processes run the same
//! binary, so the protocol has no version.
//!
//! Each request has a [`Reply`] field with the type of its reply. A caller passes the request's
//! constructor: `call(Request::Ready)`, or `call(|reply| Request::Run(job, reply))`.
//!
//! In a process without a supervisor, such as a benchmark, scripts and files are accessed directly.

mod client;
mod confinement;
mod connection;
mod heartbeats;
mod port;
mod protocol;
mod reports;

pub use client::{
    SupervisedAccess, attach, bind_port, bind_quic_port, call, call_blocking, connect,
    enable_realtime, open_file, report_stopping, request_descriptor, request_gate_socket,
    run_script, supervisor_user,
};
pub use confinement::{Confinement, as_owner_of, confine, display_with_paths, reachable_path};
pub use connection::{
    Connection, Listener, MAX_REQUEST_BYTES, Reply, Updates, bundle, send_with_descriptor, unbundle,
};
pub use heartbeats::{HeartbeatReader, connect_heartbeats, is_supervisor_responsive};
pub use port::{Port, Protocol};
pub use protocol::{
    DaemonFailure, EditedFile, FailedCheck, LoadReply, Mail, NotAllowed, PrivilegedTests,
    ReloadStep, Request, ResourceRequest, ScriptFailure, ScriptFailures, Startup,
};
pub use reports::{MASTER_HEARTBEAT_INTERVAL, Report, ReportReader, ReportSender, ReportWriter};
