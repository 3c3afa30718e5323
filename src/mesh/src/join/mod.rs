//! The join protocol, in which a new node exchanges a single-use token for a node ID and a
//! certificate.

mod client;
mod message;
mod server;
mod token;

pub use client::{JoinError, Joined, Joiner, join, would_form_bare_pair};
pub use message::{Admitted, JoinRefusal, JoinRequest, JoinResponse, JoinStep};
pub use server::{Registrar, admit, handle_request, not_ready};
pub use token::{JoinToken, JoinTokenError};
