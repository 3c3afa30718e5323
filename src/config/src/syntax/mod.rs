//! Parsers and limits for values that have the same syntax in both file formats, `cluster.toml`
//! and `keepalived.conf`.

mod address;
mod check;
mod choices;
mod hmac;
mod route;
mod value;

pub use self::{address::*, check::*, choices::*, hmac::*, route::*, value::*};
