//! Stands in for the signals and readiness probes that pass between a supervisor and a data node.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use annulus_agent::{EpochGuard, NodeView};
use annulus_kv::{HandOver, Server};
use parking_lot::{Mutex, MutexGuard};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The defaults of `annulus kv serve`: the restart window, and the handover's share of the stop timeout.
const RESTART_WINDOW: Duration = Duration::from_secs(120);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// One node's supervisor. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Supervisor {
    terminate: Arc<AtomicBool>,
    ready: Arc<AtomicBool>,
    guard: Arc<Mutex<Option<EpochGuard>>>,
}

impl Supervisor {
    /// Tells the process to hand over its slots and exit.
    pub fn terminate(&self) {
        self.terminate.store(true, Relaxed);
    }

    /// Forgets the previous process.
    pub fn reset(&self) {
        self.terminate.store(false, Relaxed);
        self.ready.store(false, Relaxed);
    }

    fn guard(&self) -> MutexGuard<'_, Option<EpochGuard>> {
        self.guard.lock()
    }

    /// The view of the last process that started.
    #[must_use]
    pub fn view(&self) -> Option<Arc<NodeView>> {
        self.guard().as_ref().map(EpochGuard::view)
    }

    /// The result of the last readiness probe.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.ready.load(Relaxed)
    }

    /// Probes the node until it is told to stop, and then runs its handover.
    pub async fn run(&self, server: &Server) -> HandOver {
        *self.guard() = Some(server.guard());
        while !self.terminate.load(Relaxed) {
            self.ready.store(server.is_ready(), Relaxed);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.ready.store(false, Relaxed);
        server.hand_over(RESTART_WINDOW, HANDOVER_TIMEOUT).await
    }
}
