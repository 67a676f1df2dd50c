//! Performs the moves of an external ring, through the public `Mover` service.
//!
//! A [`Mover`] claims each [`Task`], renews its lease and reports its result. A [`Perform`] does the work on
//! the stores, and [`Exec`] is the one that runs a program. `docs/external/mover.md` is their contract.

pub mod check;
mod exec;
pub mod judge;
mod metrics;
mod mover;
pub mod survey;
mod task;

pub use exec::{COPY_AGAIN_EXIT_CODE, Exec, ProgramError};
pub use metrics::Metrics;
pub use mover::{Audit, AuditReport, Config, Finding, Mover, RunError, StoreSize};
pub use task::{
    Group, InvalidTask, Member, Origin, Output, SurveyEntry, Task, TaskError, TaskKind, Token,
};

use std::time::Duration;

/// Does the work of tasks on a ring's stores.
pub trait Perform: Send + Sync {
    /// Whether a [`Mover`] calls [`Self::audit_report`], every 5 s.
    const AUDITS: bool = false;

    /// Whether the audits fill [`AuditReport::unreachable`]. They, and not an open port, then show that a store runs.
    const PROBES: bool = false;

    /// Performs one task. Several run concurrently, so this must not block its thread.
    ///
    /// The caller drops the future to interrupt the work, which must then stop soon.
    ///
    /// # Errors
    /// [`TaskError`] unless all of the work is complete and durable.
    fn perform(&self, task: &Task) -> impl Future<Output = Result<Output, TaskError>> + Send;

    /// How far a running task has come, for `annulus move list`. A [`Mover`] asks every 2 s.
    ///
    /// The leader takes a new text as proof that a copy advances, so leave out the elapsed time.
    fn progress(&self, _task: &Task) -> Option<String> {
        None
    }

    /// The shortest time between two calls of [`Self::sizes`], unless the ring has a new node. `None` means never.
    fn size_interval(&self) -> Option<Duration> {
        None
    }

    /// Estimates the data of `map.members`, which here include the declared nodes. Omits those that it cannot measure.
    fn sizes(&self, _map: &Task) -> impl Future<Output = Vec<StoreSize>> + Send {
        std::future::ready(Vec::new())
    }

    /// The time between two calls of [`Self::audit_report`]. `None` means never. The servers expect one a minute.
    fn audit_interval(&self) -> Option<Duration> {
        Self::AUDITS.then_some(Duration::from_secs(5))
    }

    /// Compares the stores with the map, while tasks run. Returns at most one finding per member.
    fn audit(&self, _audit: &Audit) -> impl Future<Output = Vec<Finding>> + Send {
        std::future::ready(Vec::new())
    }

    /// Performs [`Self::audit`]. Implement this instead in order to add notices.
    fn audit_report(&self, audit: &Audit) -> impl Future<Output = AuditReport> + Send {
        async {
            AuditReport {
                findings: self.audit(audit).await,
                ..AuditReport::default()
            }
        }
    }
}
