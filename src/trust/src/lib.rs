//! Decides which paths root may rely on, and resolves the programs and users of scripts.
//!
//! The configuration's checks and the code that starts a script share these rules.

pub mod program;
pub mod trusted_path;
