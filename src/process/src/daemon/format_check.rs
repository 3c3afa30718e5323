//! Refuses an upgrade or a downgrade to a binary that does not support the cluster's format level.
//!
//! The daemon passes its level to the new binary's `config check`. A binary that supports this
//! level reads the node's files, and shares a wire version with every other member.

use hamesh_state::codec::{FormatLevel, LEVELS};
use std::env;

/// The environment variable that passes the daemon's level to the new binary's `config check`.
pub const VARIABLE: &str = "HAMESH_FORMAT_VERSION";

/// The exit code of `config check` after a [`FormatError`], and after no other error. Other
/// versions rely on it, so it must not change.
pub const REFUSAL_EXIT_CODE: u8 = 7;

/// Why this binary cannot replace the running daemon.
///
/// The message never quotes a file, so it can be shown to any user.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error(
        "the cluster uses format level {0}, but this binary supports {LEVELS}. A finalized \
         upgrade cannot be undone; install the newer version again"
    )]
    BinaryTooOld(FormatLevel),
    #[error(
        "the cluster uses format level {0}, but this binary supports {LEVELS}. Install the \
         previous release on every node, run `hamesh upgrade --finalize`, and then upgrade again"
    )]
    BinaryTooNew(FormatLevel),
    #[error("{VARIABLE} is `{0}`, which is not a format level")]
    Invalid(String),
}

/// Whether a daemon started this process to validate an upgrade. Fails if this binary cannot
/// replace that daemon.
pub fn is_upgrade_check() -> Result<bool, FormatError> {
    let Ok(text) = env::var(VARIABLE) else {
        return Ok(false);
    };

    let level = text.parse().map_err(|_| FormatError::Invalid(text))?;
    check_level(level)?;
    Ok(true)
}

fn check_level(level: FormatLevel) -> Result<(), FormatError> {
    if level > LEVELS.newest {
        Err(FormatError::BinaryTooOld(level))
    } else if level < LEVELS.oldest {
        Err(FormatError::BinaryTooNew(level))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_supported_levels_pass() {
        let (below, above) = (LEVELS.oldest - 1, LEVELS.newest + 1);
        assert_eq!(check_level(below), Err(FormatError::BinaryTooNew(below)));
        assert_eq!(
            [LEVELS.oldest, LEVELS.newest].map(check_level),
            [Ok(()), Ok(())]
        );
        assert_eq!(check_level(above), Err(FormatError::BinaryTooOld(above)));
    }
}
