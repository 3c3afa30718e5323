//! The join protocol, in which a new node exchanges a token for a node ID and a certificate.
//!
//! A director records an invitation in the replicated state, and the operator copies its
//! [`JoinToken`] to the new node. There, [`join`] sends a [`JoinRequest`] to a director, which
//! responds through [`handle_request`].

mod client;
mod message;
mod server;
mod token;

pub use client::{JoinError, Joined, Joiner, join, would_form_bare_pair};
pub use message::{Admitted, FileCopy, JoinRefusal, JoinRequest, JoinResponse, JoinStep};
pub use server::{Registrar, admit, handle_request, not_ready};
pub use token::{JoinToken, JoinTokenError};
