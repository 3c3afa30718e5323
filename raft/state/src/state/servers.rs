//! The overrides and the pools of real servers.
//!
//! Any service name is accepted, because the configuration is not part of the state.

use super::error::Result;
use super::types::State;
use crate::command::{Outcome, ServerOverrides};
use crate::pool::{Pool, PoolChange};
use std::net::SocketAddr;
use std::sync::Arc;

/// The number of sealed keys that are kept. Each interrupted CA rotation can leave a director with
/// another CA, which needs a key of its own.
const MAX_SEALED_KEYS: usize = 16;

impl State {
    /// Returns the overrides of `server` in `service`.
    pub fn overrides_of(&self, service: &str, server: SocketAddr) -> ServerOverrides {
        let overrides = self.server_overrides.get(&(service.to_owned(), server));
        overrides.copied().unwrap_or_default()
    }

    pub(super) fn override_real_server(
        &mut self,
        service: &str,
        server: SocketAddr,
        setting: Option<ServerOverrides>,
    ) -> Result {
        let key = (service.to_owned(), server);
        match setting {
            Some(setting) => self.server_overrides.insert(key, setting),
            None => self.server_overrides.remove(&key),
        };

        Ok(Outcome::Done)
    }

    pub(super) fn change_pool(&mut self, service: &str, change: &PoolChange, index: u64) -> Result {
        let mut pool = self.pools.get(service).cloned().unwrap_or_default();
        let before = pool.clone();
        Arc::make_mut(&mut pool).apply(change, index)?;

        // The override of a drained server is deleted, because another machine may get its address.
        if let PoolChange::FinishDrains { configured, .. } = change {
            for &server in before.draining.keys() {
                let is_in_use = pool.is_in_use(server, configured.contains(&server));
                if !is_in_use && !pool.draining.contains_key(&server) {
                    self.server_overrides.remove(&(service.to_owned(), server));
                }
            }
        }

        self.set_pool(service, pool);
        Ok(Outcome::Done)
    }

    pub(super) fn set_pool(&mut self, service: &str, pool: Arc<Pool>) {
        if pool.is_empty() {
            self.pools.remove(service);
        } else {
            self.pools.insert(service.to_owned(), pool);
        }
    }

    pub(super) fn add_sealed_key(&mut self, key: &[u8]) {
        self.sealed_keys.retain(|known| known != key);
        if self.sealed_keys.len() == MAX_SEALED_KEYS {
            self.sealed_keys.remove(0);
        }
        self.sealed_keys.push(key.to_vec());
    }
}
