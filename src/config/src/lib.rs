//! Parses and validates the configuration.
//!
//! `hamesh.toml` describes one node. It refers to a `cluster.toml` that is identical on all nodes,
//! to an unmodified `keepalived.conf`, or to both:
//!
//! ```text
//! cluster.toml    -> toml       -+
//!                                +-> RawConfig -> select_node -> validate -> Config
//! keepalived.conf -> keepalived -+
//! ```
//!
//! Every stage continues after an error, so all errors are reported at once, each with its file,
//! line and column. Files are read through a [`FileSource`].

mod check;
mod convert;
mod diagnostic;
pub mod diff;
pub mod finding;
mod format;
mod gate_devices;
mod interfaces;
mod keepalived;
mod load;
mod local_servers;
mod privileged;
mod privileged_item;
mod public_settings;
mod raw;
mod redact;
mod schema;
pub mod sections;
mod select_node;
mod snapshot;
mod source;
mod syntax;
mod toml;
mod validate;

pub use check::{CheckReport, check};
pub use convert::{
    ConvertOptions, Merged, conversion_changes, convert, convert_loaded, merge, secret_files,
};
pub use diagnostic::{ConfigErrors, Diagnostic, Severity, Span};
pub use interfaces::{AUTO_INTERFACE, InterfaceAddress, find_interface};
pub use keepalived::{DumpOptions, keepalived_files, parse_umask};
pub use load::{
    ClusterConfig, Loader, load, load_node_settings, locate_cluster_file, witness_copy,
};
pub use local_servers::{BlockedServer, find_blocked_servers};
pub use privileged::privileged_items;
pub use privileged_item::PrivilegedItem;
pub use public_settings::read_public_settings;
pub use redact::{redact_cluster_file, redact_lines};
pub use schema::*;
pub use snapshot::{ConfigSnapshot, FileEdit};
pub use source::{
    Disk, FileKind, FileSource, MemoryFiles, SourceFile, read_mail_password, read_standard_input,
};
pub use syntax::parse_duration;
pub use toml::mismatch_advice;

#[cfg(test)]
mod tests;
