//! Has the performer compare the stores with the map, and passes its findings to the leader.

use std::{convert::Infallible, error::Error};

use annulus_proto::v1;
use tokio::time::sleep;
use tracing::warn;

use super::{Mover, RETRY_DELAY};
use crate::{
    Member, Perform, Task,
    task::{MAX_TEXT_BYTES, one_line},
};

/// The servers refuse more.
const MAX_NOTICES: usize = 100;

/// What the stores should record.
#[derive(Clone, Debug)]
pub struct Audit {
    /// The members to audit, and each slot's replica set as `new`. A record with a higher token is newer than this map.
    pub map: Task,
    /// The slots that a move may have paused.
    pub fenced_slots: Vec<u32>,
}

/// A store's problem, which `annulus check` shows.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The member's name.
    pub node: String,
    /// Whether the store contradicts the map. Otherwise it has a lesser problem, or could not be audited.
    pub diverged: bool,
    /// For the operator. The servers keep 1,024 bytes.
    pub message: String,
}

impl Finding {
    /// A finding about `member`.
    #[must_use]
    pub fn new(member: &Member, diverged: bool, message: String) -> Self {
        Self {
            node: member.node.clone(),
            diverged,
            message,
        }
    }
}

/// The result of an audit.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct AuditReport {
    /// At most one per member.
    pub findings: Vec<Finding>,
    /// Advice that `annulus check` shows without changing its exit code. The servers keep 100, of 1,024 bytes each.
    pub notices: Vec<String>,
    /// The owners that did not answer, whose slots count as unavailable. Needs [`Perform::PROBES`].
    pub unreachable: Vec<String>,
}

impl<P: Perform> Mover<P> {
    pub(super) async fn audit_stores(&self) -> Infallible {
        let Some(interval) = self.performer.audit_interval() else {
            match std::future::pending::<Infallible>().await {}
        };
        let mover_id = self.admin.request_id();
        loop {
            while !self.metrics.is_connected() {
                sleep(RETRY_DELAY).await;
            }
            if let Err(error) = self.audit_once(&mover_id).await {
                warn!(%error, "cannot audit the stores");
            }
            sleep(interval).await;
        }
    }

    async fn audit_once(&self, mover_id: &[u8]) -> Result<(), Box<dyn Error + Send + Sync>> {
        let mut request = v1::AuditStoresRequest {
            ring: self.config.ring.to_string(),
            ..Default::default()
        };
        let response = self.admin.audit_stores(request.clone()).await?;
        let audit = Audit {
            map: Task::try_from(response.map.unwrap_or_default())?,
            fenced_slots: response.fenced_slots,
        };
        request.token = Some(audit.map.token.into());
        let report = self.performer.audit_report(&audit).await;
        let notices = report.notices.iter().take(MAX_NOTICES);
        request.notices = notices
            .map(|notice| one_line(notice, MAX_TEXT_BYTES))
            .collect();
        let probe = |member: &Member| v1::store_probes::Probe {
            node: member.node.clone(),
            address: member.address.clone(),
            error: report
                .unreachable
                .contains(&member.node)
                .then(|| "no answer to the audit".to_owned()),
        };
        request.probes = P::PROBES.then(|| v1::StoreProbes {
            mover_id: mover_id.to_vec().into(),
            results: audit.map.members.iter().map(probe).collect(),
        });
        for one in report.findings {
            request.findings.push(v1::audit_stores_request::Finding {
                node: one.node,
                diverged: one.diverged,
                message: one_line(&one.message, MAX_TEXT_BYTES),
            });
        }
        self.client_of(&audit.map.cluster)
            .audit_stores(request)
            .await?;
        Ok(())
    }
}
