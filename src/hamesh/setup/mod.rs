//! Prepares a host for the daemon. These are the building blocks of `hamesh init`, `join` and
//! `migrate`.

pub mod check_trial;
pub mod client_check;
pub mod dump_files;
pub mod files;
pub mod host;
pub mod keepalived_links;
pub mod lan;
pub mod migration;
pub mod migration_order;
pub mod power_fencing;
pub mod readiness;
pub mod runtime;
pub mod stand_in;
pub mod systemd;
pub mod vip_check;
pub mod witness;
pub mod witness_file;
