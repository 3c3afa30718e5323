//! The join protocol, in which a new node exchanges a token for a node ID and a certificate.
//!
//! A director records an invitation in the replicated state, and the operator copies its
//! [`JoinToken`] to the new node. There, [`join`] sends a [`JoinRequest`] to a director, which
//! responds through [`handle_request`]. With a [`secret`], the node obtains the token by itself.

mod client;
mod listener;
mod message;
pub mod secret;
mod server;
mod token;

pub use client::{
    JoinError, Joined, Joiner, fetch_cluster_file, join, was_removed, would_form_bare_pair,
};
pub use listener::ListenError;
pub use message::{Admitted, FileCopy, JoinRefusal, JoinRequest, JoinResponse, JoinStep};
pub use server::{Registrar, admit, handle_request, not_ready};
pub use token::{JoinToken, JoinTokenError};
