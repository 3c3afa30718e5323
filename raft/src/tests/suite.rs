//! Runs openraft's conformance suite for log stores and state machines.

use crate::adapter::{LogNotifier, LogStore, StateMachine, TypeConfig};
use crate::store::Store;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use std::sync::Arc;
use tempfile::TempDir;

struct TempStoreBuilder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for TempStoreBuilder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        // The suite writes logs that no real cluster produces, so the checks of `Recorder` would
        // fail.
        let notifier = Arc::new(LogNotifier::new(
            Arc::new(super::NoopObserver),
            store.status(),
        ));
        let machine = StateMachine::restore(store.clone(), notifier.clone());
        Ok((dir, LogStore { store, notifier }, machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_passes_openraft_suite() {
    Suite::test_all(TempStoreBuilder).await.unwrap();
}
