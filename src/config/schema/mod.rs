//! The types of a validated configuration, independent of the file format.

mod admin;
mod bfd;
mod check;
mod instance;
mod lease;
mod node;
mod notify;
mod root;
mod service;
mod tls;
mod track;

pub use self::{
    admin::*, bfd::*, check::*, instance::*, lease::*, node::*, notify::*, root::*, service::*, tls::*, track::*,
};
