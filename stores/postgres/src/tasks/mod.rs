//! The tasks of the mover protocol, which `docs/external/mover.md` specifies.

mod activate;
mod audit;
mod changes;
mod copy;
mod erase;
mod idle;
mod inspection;
mod locks;
mod marks;
mod order;
mod pair;
mod partitions;
mod position;
mod progress;
mod records;
mod references;
mod reinstalled;
mod rows;
mod session;
mod shared_audit;
mod sizes;
mod space;
mod standbys;
mod statistics;
mod stream;
mod throttle;
mod transfer;

use std::{collections::BTreeMap, num::NonZeroU64, time::Duration};

use annulus_mover::{
    Audit, AuditReport, Finding, Member, Origin, Output, Perform, StoreSize, Task, TaskError,
    TaskKind, Token,
};
use futures::FutureExt as _;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use self::{idle::Purpose, progress::Progress, session::Session, throttle::Throttle};
use crate::{Config, Error, SlotFunction, TablesFile, catalog_cache::CatalogCache};

type Result<T = (), E = TaskError> = std::result::Result<T, E>;

/// Performs the tasks of one ring. Each task uses at most two connections to each of its members.
#[derive(Debug)]
pub struct PostgresMover {
    config: TablesFile,
    throttle: Throttle,
    /// The last fence's session on its target. The activation reuses it, so the pause includes no login.
    fenced_target: Mutex<Option<Session>>,
    audits: Mutex<audit::Memory>,
    catalogs: CatalogCache,
    passed_stamps: pair::PassedStamps,
    idle: idle::IdleConnections,
    progress: Progress,
    /// What the last estimate found amiss in the tables file.
    notices: Mutex<Vec<String>>,
    /// The last estimate of each slot's size.
    slot_bytes: Mutex<BTreeMap<u32, u64>>,
    /// What the last copy checked.
    last_check: Mutex<Option<pair::Checked>>,
}

impl PostgresMover {
    /// `bytes_per_second` limits the bytes of all copies and deletions together. Other tasks never wait for it.
    ///
    /// # Errors
    /// [`Error::File`] if a TLS file is unusable.
    pub fn new(config: Config, bytes_per_second: Option<NonZeroU64>) -> Result<Self, Error> {
        Self::with_file(config.into(), bytes_per_second)
    }

    /// Like [`Self::new`], for a whole tables file.
    ///
    /// # Errors
    /// As for [`Self::new`].
    pub fn with_file(
        config: TablesFile,
        bytes_per_second: Option<NonZeroU64>,
    ) -> Result<Self, Error> {
        config.tls.connector(config.verifies_host)?;
        Ok(Self {
            config,
            throttle: Throttle::new(bytes_per_second),
            audits: Mutex::default(),
            catalogs: CatalogCache::default(),
            passed_stamps: pair::PassedStamps::default(),
            idle: idle::IdleConnections::default(),
            progress: Progress::default(),
            notices: Mutex::default(),
            slot_bytes: Mutex::default(),
            fenced_target: Mutex::default(),
            last_check: Mutex::default(),
        })
    }

    async fn open(&self, task: &Task, member: &Option<Member>) -> Result<Session> {
        self.open_for(Purpose::Other, task, member).await
    }

    async fn open_for(
        &self,
        purpose: Purpose,
        task: &Task,
        member: &Option<Member>,
    ) -> Result<Session> {
        let member = member.as_ref().ok_or_else(|| {
            TaskError::new(format!(
                "the {} task lacks a source or target: PostgreSQL rings need rf 1",
                task.kind
            ))
        })?;
        Ok(match self.idle.take(&member.address, purpose).await {
            Some(connection) => Session::attach(&self.config, connection, task, member).await?,
            None => Session::open(&self.config, task, member).await?,
        })
    }

    /// Refuses a ring whose clients would compute other slots than the databases do.
    fn check_ring(&self, task: &Task) -> Result {
        let mut settings = vec![
            ("rf", task.rf.to_string(), "1".to_owned()),
            (
                "slot bits",
                task.slot_bits.to_string(),
                self.config.slot_bits.to_string(),
            ),
        ];
        if self.config.slot_function == SlotFunction::Md5 {
            settings.extend([
                ("hash", task.hash.clone(), "md5-64".to_owned()),
                ("seed", task.seed.to_string(), "0".to_owned()),
                ("hash tags", task.hash_tags.to_string(), "false".to_owned()),
            ]);
        }
        match settings
            .iter()
            .find(|(_, found, expected)| found != expected)
        {
            Some((name, found, expected)) => Err(TaskError::new(format!(
                "ring {} has {name} {found}, but the tables file needs {expected}: create the ring with that setting",
                task.ring
            ))),
            None => Ok(()),
        }
    }
}

impl Perform for PostgresMover {
    const AUDITS: bool = true;

    async fn audit(&self, audit: &Audit) -> Vec<Finding> {
        self.audit_report(audit).await.findings
    }

    async fn audit_report(&self, audit: &Audit) -> AuditReport {
        let mut memory = self.audits.lock().await;
        let mut report = audit::run(&self.config, audit, &mut memory).boxed().await;
        report
            .notices
            .extend(self.notices.lock().await.iter().cloned());
        report
    }

    fn progress(&self, task: &Task) -> Option<String> {
        self.progress.get(task)
    }

    fn size_interval(&self) -> Option<Duration> {
        Some(sizes::INTERVAL)
    }

    async fn sizes(&self, map: &Task) -> Vec<StoreSize> {
        self.measure(map).boxed().await
    }

    async fn perform(&self, task: &Task) -> Result<Output> {
        let _running = self.progress.start(task);
        let is_first = task.source.is_none() && task.origin != Origin::Transition;
        let work = match task.kind {
            TaskKind::Copy => self.copy(task).boxed(),
            TaskKind::CatchUp => self.catch_up(task).boxed(),
            TaskKind::Fence => self.fence(task).boxed(),
            TaskKind::Unfence | TaskKind::Cancel => self.resume_source(task).boxed(),
            TaskKind::Activate if is_first => self.activate_member(task).boxed(),
            TaskKind::Activate => self.activate(task).boxed(),
            TaskKind::Delete => self.delete(task).boxed(),
            TaskKind::Survey => self.survey(task).boxed(),
        };
        work.await
    }
}

/// What a move's tasks pass on through the control plane, where restoring a member cannot rewind it.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Cursor {
    /// The source's stamp when its tracking began.
    tracked: Option<String>,
    /// The members' stamps when the whole copy was last verified.
    verified: Option<[String; 2]>,
    /// The fence that completed the copy.
    fence: Option<Token>,
}

impl Cursor {
    fn of(task: &Task) -> Result<Self> {
        if task.cursor.is_empty() {
            return Ok(Self::default());
        }
        serde_json::from_str(&task.cursor)
            .map_err(|error| copy_again(format!("cannot read the move's cursor: {error}")))
    }

    /// Whether every transaction that can still commit on the source logs its keys under the schema of `stamp`.
    fn is_settled(&self, stamp: &str) -> bool {
        let verified = self.verified.iter().map(|[source, _]| source);
        verified.chain(&self.tracked).any(|known| known == stamp)
    }

    fn output(&self) -> Output {
        Output {
            cursor: Some(serde_json::json!(self).to_string()),
            ..Output::default()
        }
    }
}

fn copy_again(message: impl std::fmt::Display) -> TaskError {
    TaskError {
        copy_again: true,
        ..TaskError::new(message)
    }
}
