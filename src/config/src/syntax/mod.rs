//! Parsers and limits for values that are written the same way in `cluster.toml` and
//! `keepalived.conf`.

mod address;
mod check;
mod choices;
mod hmac;
mod route;
mod value;

pub use self::{address::*, check::*, choices::*, hmac::*, route::*, value::*};
