//! Decides whether a join token whose invitation is open can still admit a node.

use hamesh_mesh::pki::authority::KeyHash;
use hamesh_state::command::TokenPins;
use std::net::SocketAddr;

/// Why a token is not known to admit a new host now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenDefect {
    #[error("this node has no quorum, so its list may be outdated")]
    NoQuorum,
    #[error("cannot be checked here: {0}")]
    NoAuthority(String),
    #[error("cannot be checked, because it was created before `hamesh upgrade --finalize`")]
    UnknownPins,
    #[error("the CA was rotated")]
    CaRotated,
    #[error("each director that it names was replaced, or has a new key or address")]
    DirectorsChanged,
    #[error("no director that it names is reachable")]
    DirectorsUnreachable,
    #[error("cluster.toml has changed, so it admits only a host that has its own copy")]
    ConfigChanged,
}

/// The present values of the [`TokenPins`].
pub struct CurrentPins {
    pub directors: Vec<DirectorPins>,
    pub config_hash: Option<[u8; 32]>,
    pub ca_hash: [u8; 32],
}

/// The key and the addresses by which a token can name a director.
pub struct DirectorPins {
    pub key: KeyHash,
    pub addresses: Vec<SocketAddr>,
    pub is_running: bool,
}

impl DirectorPins {
    fn is_named_by(&self, pins: &TokenPins) -> bool {
        let is_contacted = |address| pins.addresses.contains(address);
        pins.director_keys.contains(&self.key) && self.addresses.iter().any(is_contacted)
    }
}

impl CurrentPins {
    /// Checks that a token with `pins` admits a host that has no files.
    pub fn check(&self, pins: Option<&TokenPins>) -> Result<(), TokenDefect> {
        let pins = pins.ok_or(TokenDefect::UnknownPins)?;
        if pins.ca_hash.is_some_and(|hash| hash != self.ca_hash) {
            return Err(TokenDefect::CaRotated);
        }

        let named: Vec<_> = self
            .directors
            .iter()
            .filter(|director| director.is_named_by(pins))
            .collect();
        if named.is_empty() {
            return Err(TokenDefect::DirectorsChanged);
        }
        if !named.iter().any(|director| director.is_running) {
            return Err(TokenDefect::DirectorsUnreachable);
        }

        if pins.config_hash != self.config_hash {
            return Err(TokenDefect::ConfigChanged);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 7112).into()
    }

    /// Checks a token that names the first two of three directors, after `change`.
    fn check_after(change: impl FnOnce(&mut CurrentPins)) -> Result<(), TokenDefect> {
        let pins = TokenPins {
            addresses: vec![address(0), address(1)],
            director_keys: vec![[0; 32], [1; 32]],
            config_hash: Some([7; 32]),
            ca_hash: Some([8; 32]),
        };
        let director = |host| DirectorPins {
            key: [host; 32],
            addresses: vec![address(host)],
            is_running: true,
        };
        let mut current = CurrentPins {
            directors: (0..3).map(director).collect(),
            config_hash: Some([7; 32]),
            ca_hash: [8; 32],
        };

        change(&mut current);
        current.check(Some(&pins))
    }

    #[test]
    fn token_is_usable_while_one_named_director_runs_unchanged() {
        assert_eq!(check_after(|_| {}), Ok(()));
        assert_eq!(check_after(|now| now.directors[0].key = [9; 32]), Ok(()));

        let result = check_after(|now| {
            now.directors[0].key = [9; 32];
            now.directors[1].is_running = false;
        });
        assert_eq!(result, Err(TokenDefect::DirectorsUnreachable));

        let result = check_after(|now| {
            now.directors[0].key = [9; 32];
            now.directors[1].addresses = vec![address(9)];
        });
        assert_eq!(result, Err(TokenDefect::DirectorsChanged));
    }

    #[test]
    fn changed_file_or_ca_makes_a_token_unusable() {
        let result = check_after(|now| now.config_hash = Some([9; 32]));
        assert_eq!(result, Err(TokenDefect::ConfigChanged));

        let result = check_after(|now| now.ca_hash = [9; 32]);
        assert_eq!(result, Err(TokenDefect::CaRotated));
    }
}
