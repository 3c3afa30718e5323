//! An applicant's promise to a founder, and the file that keeps it across a restart.

use derive_more::Display;
use hamesh_kernel::files::{PRIVATE_MODE, read_limited, write_atomically};
use hamesh_state::command::ClusterId;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::Path;
use std::{fs, io};

const FILE_NAME: &str = "promise";

/// The promise to found no cluster, and to join none but the founder's.
///
/// `Display` continues the name of the host that has made the promise.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
#[display(
    "has promised to join only the cluster of {founder}. If that host has none, and is not about \
     to found one, delete the file `{FILE_NAME}` in the data directory"
)]
pub struct Promise {
    /// The listed address of the founder.
    pub founder: SocketAddr,
    /// The cluster that it is about to found.
    pub cluster: ClusterId,
}

impl Promise {
    /// Reads the promise in `data_dir`, if there is one.
    pub fn load(data_dir: &Path) -> io::Result<Option<Self>> {
        let text = match read_limited(&data_dir.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result?,
        };

        let damaged = || {
            io::Error::other(format!(
                "the file `{FILE_NAME}` in the data directory is damaged. Delete it if no listed \
                 host has a cluster"
            ))
        };
        Self::parse(&text).map(Some).ok_or_else(damaged)
    }

    fn parse(text: &str) -> Option<Self> {
        let (founder, cluster) = text.trim_end().split_once(' ')?;
        Some(Self {
            founder: founder.parse().ok()?,
            cluster: ClusterId(u128::from_str_radix(cluster, 16).ok()?),
        })
    }

    /// Writes the promise, and blocks until it is durable.
    pub(super) fn store(self, data_dir: &Path) -> io::Result<()> {
        let text = format!("{} {:032x}\n", self.founder, self.cluster.0);
        write_atomically(&data_dir.join(FILE_NAME), text.as_bytes(), PRIVATE_MODE)
    }

    /// Deletes the promise in `data_dir`, which is fulfilled or void.
    pub fn discard(data_dir: &Path) -> io::Result<()> {
        match fs::remove_file(data_dir.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_promise_is_loaded_until_it_is_discarded() {
        let directory = tempfile::tempdir().unwrap();
        let promise = Promise {
            founder: "[fd00::1]:7112".parse().unwrap(),
            cluster: ClusterId(u128::MAX - 1),
        };

        promise.store(directory.path()).unwrap();
        assert_eq!(Promise::load(directory.path()).unwrap(), Some(promise));

        Promise::discard(directory.path()).unwrap();
        assert_eq!(Promise::load(directory.path()).unwrap(), None);
    }

    #[test]
    fn damaged_promise_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join(FILE_NAME), "10.0.0.1").unwrap();
        Promise::load(directory.path()).unwrap_err();
    }
}
