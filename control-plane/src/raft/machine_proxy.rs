//! Passes openraft's calls from the Raft thread to the state machine, on the server's runtime.
//!
//! Applying an entry can take longer than an election timeout, and so can waiting for the state's readers.

use std::{future::Future, io, sync::Arc};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftStateMachine};
use tokio::{
    runtime::Handle,
    sync::{Mutex, OwnedMutexGuard},
};

use super::machine::{Machine, SnapshotBuilder};
use super::thread::run_on;
use super::types::{LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};

/// A [`Machine`] that runs on another runtime.
#[derive(Debug)]
pub struct MachineProxy {
    machine: Arc<Mutex<Machine>>,
    runtime: Handle,
}

impl MachineProxy {
    pub(super) fn new(machine: Machine, runtime: Handle) -> Self {
        Self {
            machine: Arc::new(Mutex::new(machine)),
            runtime,
        }
    }

    async fn call<T, F>(&self, work: impl FnOnce(OwnedMutexGuard<Machine>) -> F) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let machine = self.machine.clone().lock_owned().await;
        match run_on(&self.runtime, work(machine)).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The server's runtime is shutting down, which ends the Raft thread too.
            Err(_cancelled) => std::future::pending().await,
        }
    }
}

impl RaftStateMachine<TypeConfig> for MachineProxy {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.machine.lock().await.applied_state().await
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let entries = stream::iter(entries.collect::<Vec<_>>().await);
        self.call(|mut machine| async move { machine.apply(entries).await })
            .await
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        self.call(|mut machine| async move { machine.try_create_snapshot_builder(force).await })
            .await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.call(|mut machine| async move { machine.get_snapshot_builder().await })
            .await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        let meta = meta.clone();
        self.call(|mut machine| async move { machine.install_snapshot(&meta, snapshot).await })
            .await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.call(|mut machine| async move { machine.get_current_snapshot().await })
            .await
    }
}
