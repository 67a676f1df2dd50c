//! The thread on which Raft runs, apart from the server's other work.
//!
//! On a shared runtime, a heartbeat would wait behind thousands of watchers or one slow entry, and the
//! followers would elect another leader. This thread runs openraft and both ends of the connections for
//! heartbeats, votes and entries. Nothing on it may compute for long or lock the replicated state.

use std::{future::Future, io, thread};

use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
    task::JoinError,
};
use tokio_util::sync::CancellationToken;

/// The runtimes of Raft and of the rest of the server.
#[derive(Clone, Debug)]
pub(super) struct Runtimes {
    pub(super) raft: Handle,
    pub(super) server: Handle,
    stop: CancellationToken,
    /// Canceled once the Raft thread has dropped its tasks.
    stopped: CancellationToken,
}

impl Runtimes {
    /// Keeps Raft on the current runtime, so that a simulation stays deterministic.
    pub(super) fn shared() -> Self {
        let stop = CancellationToken::new();
        Self {
            raft: Handle::current(),
            server: Handle::current(),
            stopped: stop.clone(),
            stop,
        }
    }

    /// Starts the Raft thread. It ends after [`Self::stop`], or with the current runtime.
    pub(super) async fn start() -> io::Result<Self> {
        let (stop, stopped) = (CancellationToken::new(), CancellationToken::new());
        let (started, raft) = oneshot::channel();
        let (stopping, running) = (stop.clone().cancelled_owned(), stopped.clone().drop_guard());
        let run = move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                if started.send(Ok(runtime.handle().clone())).is_ok() {
                    runtime.block_on(stopping);
                }
                // A plain drop would wait for blocking work, such as a slow DNS lookup.
                runtime.shutdown_background();
                drop(running);
            }
            Err(error) => drop(started.send(Err(error))),
        };
        let thread = thread::Builder::new().name("annulus-raft".into());
        let guard = StopOnDrop {
            stop: stop.clone(),
            thread: Some(thread.spawn(run)?),
        };
        let ended = stopped.clone().cancelled_owned();
        tokio::spawn(async move {
            ended.await;
            drop(guard);
        });
        Ok(Self {
            raft: raft.await.map_err(io::Error::other)??,
            server: Handle::current(),
            stop,
            stopped,
        })
    }

    /// Ends the Raft thread, and with it all of its tasks and connections.
    pub(super) fn stop(&self) {
        self.stop.cancel();
    }

    /// Waits until [`Self::stop`] has taken effect.
    pub(super) async fn stopped(&self) {
        self.stopped.cancelled().await;
    }
}

/// Ends the Raft thread and waits for it. A moved connection keeps a timer of the server's runtime, and polling
/// that panics after the runtime has shut down. The runtime first drops its tasks, and with them this guard.
struct StopOnDrop {
    stop: CancellationToken,
    thread: Option<thread::JoinHandle<()>>,
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.stop.cancel();
        // The thread has already reported any panic.
        drop(self.thread.take().map(thread::JoinHandle::join));
    }
}

/// Runs `work` on `runtime`, which needs no task if that is the current one.
pub(super) async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, JoinError> {
    if runtime.id() == Handle::current().id() {
        Ok(work.await)
    } else {
        runtime.spawn(work).await
    }
}
