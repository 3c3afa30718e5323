//! A network of containers: one switch, 10.77.0.0/24, without a router.

use super::machine::{Container, connect};
use crate::VIP;
use crate::host::Host;
use crate::observer::{Observer, observer};
use crate::switch::Switch;
use crate::wait::wait_for;
use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

// Host numbers: the last byte of a host's IP and MAC addresses.
const FIRST_CONTAINER: u8 = 11;
const CLIENT: u8 = 250;

const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// Ownership that has not changed for this long is stable.
const STABLE_WINDOW: Duration = Duration::from_millis(500);

/// A switch with an observer of [`VIP`], a client host, and any number of containers.
#[derive(Debug)]
pub struct Lan {
    dir: PathBuf,
    switch: Arc<Switch>,
    observer: Observer,
    client: Host,
    next_number: AtomicU8,
}

impl Lan {
    /// Creates the network, with the hosts' files below `dir`.
    ///
    /// # Errors
    /// A namespace, interface or socket cannot be created.
    pub fn new(dir: &Path) -> Result<Self> {
        let (observer, tap) = observer(VIP.into(), PROBE_INTERVAL);
        let switch = Arc::new(Switch::new("lan", 0, Some(tap)).context("creating the LAN")?);
        let (client, _) = connect(&switch, "client", CLIENT, dir)?;
        Ok(Self {
            dir: dir.to_owned(),
            switch,
            observer,
            client,
            next_number: FIRST_CONTAINER.into(),
        })
    }

    /// Creates a container that is powered off. Addresses are assigned in order, from 10.77.0.11.
    ///
    /// # Errors
    /// Its file system cannot be mounted.
    pub fn add(&self, name: &str) -> Result<Container> {
        Container::new(
            name,
            self.next_number.fetch_add(1, Ordering::Relaxed),
            &self.dir,
            Arc::clone(&self.switch),
        )
    }

    /// A host without systemd, at 10.77.0.250.
    #[must_use]
    pub fn client(&self) -> &Host {
        &self.client
    }

    /// Records which hosts answer for the VIP.
    #[must_use]
    pub fn observer(&self) -> &Observer {
        &self.observer
    }

    /// Waits until the host `name` is the only, stable owner of the VIP.
    ///
    /// # Errors
    /// That does not happen within [`crate::wait::TIMEOUT`].
    pub fn wait_owner(&self, name: &str) -> Result<()> {
        wait_for(&format!("{name} to own the VIP"), || {
            let owner = self.observer.stable_owner(STABLE_WINDOW);
            ensure!(
                owner.as_deref() == Some(name),
                "answering now: {:?}",
                self.observer.owners()
            );
            Ok(())
        })
    }

    /// Waits until one host is the only, stable owner of the VIP, and returns its name.
    ///
    /// # Errors
    /// That does not happen within [`crate::wait::TIMEOUT`].
    pub fn wait_any_owner(&self) -> Result<String> {
        wait_for("one host to own the VIP", || {
            let owner = self.observer.stable_owner(STABLE_WINDOW);
            owner.with_context(|| format!("answering now: {:?}", self.observer.owners()))
        })
    }
}
