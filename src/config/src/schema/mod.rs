//! The types of a validated configuration, independent of the file format.

mod admin;
mod bfd;
mod check;
mod instance;
mod lease;
mod node;
mod notify;
mod power_fencing;
mod root;
mod scripts;
mod service;
mod tls;
mod track;

pub use self::{
    admin::*, bfd::*, check::*, instance::*, lease::*, node::*, notify::*, power_fencing::*,
    root::*, scripts::*, service::*, tls::*, track::*,
};
