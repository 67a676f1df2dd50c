//! A PostgreSQL mover that follows changes to its tables file.

use std::{collections::VecDeque, num::NonZeroU64, path::PathBuf, sync::Arc, time::Duration};

use annulus_mover::{Audit, AuditReport, Finding, Output, Perform, StoreSize, Task, TaskError};
use annulus_postgres::{Error, PostgresMover, TablesFile};
use parking_lot::Mutex;

/// Each task and audit uses the file as it is then. A running task keeps the one that it began with.
pub(super) struct Reloading {
    settings: Settings,
    loaded: Mutex<Loaded>,
}

/// What stays the same when the file changes.
pub(super) struct Settings {
    pub path: PathBuf,
    pub throttle: Option<NonZeroU64>,
    pub insecure_secrets: bool,
}

impl Settings {
    fn load(&self) -> Result<Arc<PostgresMover>, Error> {
        let file = TablesFile::load(&self.path)?.with_insecure_secrets(self.insecure_secrets);
        PostgresMover::with_file(file, self.throttle).map(Arc::new)
    }
}

struct Loaded {
    /// The contents that were last seen, if the file was readable.
    text: Option<String>,
    /// Why they are not in use.
    problem: Option<String>,
    /// The current mover, and then the earlier ones that still run a task.
    movers: VecDeque<Arc<PostgresMover>>,
}

impl Reloading {
    pub fn open(settings: Settings) -> Result<Self, Error> {
        let text = annulus_util::read_toml_text(&settings.path).ok();
        let movers = [settings.load()?].into();
        Ok(Self {
            settings,
            loaded: Mutex::new(Loaded {
                text,
                problem: None,
                movers,
            }),
        })
    }

    fn current(&self) -> Arc<PostgresMover> {
        let mut loaded = self.loaded.lock();
        let path = &self.settings.path;
        // A pipe can be read only once.
        let is_stream = path.metadata().is_ok_and(|metadata| !metadata.is_file());
        if !is_stream
            && let text = annulus_util::read_toml_text(path).ok()
            && text != loaded.text
        {
            loaded.text = text;
            loaded.problem = match self.settings.load() {
                Ok(mover) => {
                    tracing::info!(path = %path.display(), "loaded the changed tables file");
                    loaded.movers.retain(|mover| Arc::strong_count(mover) > 1);
                    loaded.movers.push_front(mover);
                    None
                }
                Err(error) => {
                    tracing::warn!(%error, "keeping the earlier tables file");
                    Some(format!(
                        "a mover keeps its earlier tables file, because it cannot load {error}"
                    ))
                }
            };
        }
        Arc::clone(&loaded.movers[0])
    }
}

impl Perform for Reloading {
    const AUDITS: bool = true;

    async fn perform(&self, task: &Task) -> Result<Output, TaskError> {
        self.current().perform(task).await
    }

    fn progress(&self, task: &Task) -> Option<String> {
        self.loaded
            .lock()
            .movers
            .iter()
            .find_map(|mover| mover.progress(task))
    }

    fn size_interval(&self) -> Option<Duration> {
        self.current().size_interval()
    }

    async fn sizes(&self, map: &Task) -> Vec<StoreSize> {
        self.current().sizes(map).await
    }

    async fn audit(&self, audit: &Audit) -> Vec<Finding> {
        self.audit_report(audit).await.findings
    }

    async fn audit_report(&self, audit: &Audit) -> AuditReport {
        let mut report = self.current().audit_report(audit).await;
        report.notices.extend(self.loaded.lock().problem.clone());
        report
    }
}
