//! The types of a validated configuration, independent of the file format.

mod admin;
mod bfd;
mod check;
mod instance;
mod lease;
mod node;
mod notify;
mod order;
mod power_fencing;
mod resource;
mod root;
mod scripts;
mod server_name;
mod service;
mod tls;
mod track;

pub use self::{
    admin::*, bfd::*, check::*, instance::*, lease::*, node::*, notify::*, power_fencing::*,
    resource::*, root::*, scripts::*, server_name::*, service::*, tls::*, track::*,
};
