//! Answers queries from the admin API, mostly with the views of `-o json`.

use std::time::{Duration, Instant};

use annulus_cli_admin::commands::{
    audit::Record,
    check,
    explain::{explain_change, explain_slot},
    plan::{self, view::PlanView},
    watchers::Adopted,
};
use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1::{self, explain_range_request::What};
use annulus_ring::RingName;
use annulus_security::policy;
use futures::future::join_all;
use serde::Serialize;
use serde_json::json;
use tokio::sync::Mutex;

use super::{
    cache::Answer,
    history,
    layout::Layout,
    progress::Progress,
    query::{Query, RingQuery},
};
use crate::{
    admin::{failure::REPORT_BUG, survey},
    exit::{Failure, Kind, Result},
    input::Global,
    output::{
        hints,
        views::{BalanceView, ClusterView},
    },
};

const AUDIT_RECORDS: u32 = 100;
/// How long ring queries skip the leader after the cluster query failed to reach it.
const OUTAGE_MEMORY: Duration = Duration::from_secs(30);

/// Fetches the dashboard's data with the caller's credentials.
pub struct Source {
    global: Global,
    admin: AdminClient,
    checks: check::Options,
    audit_access: Result,
    /// Why and when the latest cluster query found the leader unavailable.
    outage: Mutex<Option<(Failure, Instant)>>,
}

impl Source {
    /// Fails if the credentials are unusable or may not read status.
    pub fn new(global: &Global, checks: check::Options) -> Result<Self> {
        let role = global.tls.load(None)?.map(|tls| tls.identity().role());
        // Polling a forbidden RPC would fill the servers' logs with denials.
        let access = |rpc, what, needed| match role.zip(policy::lookup(rpc)) {
            Some((role, policy)) if !policy.allows(role) => Err(Failure::refused(
                format!("the {role} role may not read {what}"),
                format!("use a certificate with the {needed} role"),
            )),
            _ => Ok(()),
        };
        access(
            "/annulus.v1.Admin/GetClusterStatus",
            "cluster status",
            "viewer",
        )?;
        Ok(Self {
            global: global.clone(),
            admin: global.admin()?,
            checks,
            audit_access: access("/annulus.v1.Admin/ListAudit", "the audit trail", "operator"),
            outage: Mutex::default(),
        })
    }

    /// Asks the leader. If it is unavailable, falls back to any server and then to `previous`.
    pub async fn refresh(&self, query: &Query, previous: Answer) -> Answer {
        let describe = |failure: Failure| match query {
            Query::Ring(ring, _) => hints::fill(&failure.to_string(), ring.as_str()),
            _ => failure.to_string(),
        };
        let outage = match self.ask_leader(query, &previous).await {
            Ok(json) => return Answer::fresh(json),
            Err(failure) if failure.kind() == Kind::Unavailable => describe(failure),
            Err(failure) => return Answer::error(describe(failure)),
        };
        match self.fetch(query, Read::Local, &previous).await {
            Ok(json) => Answer::fresh(json).with_error(outage),
            Err(failure) if failure.kind() == Kind::Unavailable => previous.with_error(outage),
            Err(failure) => Answer::error(describe(failure)),
        }
    }

    async fn ask_leader(&self, query: &Query, previous: &Answer) -> Result<String> {
        if let Query::Ring(..) = query
            && let Some((failure, since)) = &*self.outage.lock().await
            && since.elapsed() < OUTAGE_MEMORY
        {
            return Err(failure.clone());
        }
        let result = self.fetch(query, Read::Linearizable, previous).await;
        if *query != Query::Cluster {
            return result;
        }
        match result {
            Err(failure) if failure.kind() == Kind::Unavailable => {
                let failure = survey::diagnose(&self.global, failure).await;
                *self.outage.lock().await = Some((failure.clone(), Instant::now()));
                Err(failure)
            }
            result => {
                *self.outage.lock().await = None;
                result
            }
        }
    }

    async fn fetch(&self, query: &Query, read: Read, previous: &Answer) -> Result<String> {
        match query {
            Query::Cluster => self.cluster(read).await,
            Query::Check => {
                let report = check::examine(&self.global, &self.admin, None, &self.checks).await?;
                let mut view = json!(report);
                view["members"] = json!(report.members().collect::<Vec<_>>());
                encode(view)
            }
            Query::Ring(ring, query) => self.ring(ring, query, read, previous).await,
        }
    }

    async fn cluster(&self, read: Read) -> Result<String> {
        let status = self
            .admin
            .cluster_status_with(read, v1::RingDetail::Summary)
            .await?;
        let progress: Vec<_> = status.rings.iter().map(Progress::of).collect();
        let mut view = json!(ClusterView::from(status));
        for (index, progress) in progress.iter().enumerate() {
            view["rings"][index]["progress"] = json!(progress);
        }
        encode(view)
    }

    async fn ring(
        &self,
        name: &RingName,
        query: &RingQuery,
        read: Read,
        previous: &Answer,
    ) -> Result<String> {
        let (admin, ring, mode) = (&self.admin, name.to_string(), read.into());
        match *query {
            RingQuery::Layout => {
                let (snapshot, bytes) = admin.snapshot_bytes(name, None, read).await?;
                let (_, placement) = crate::admin::placement(&bytes)?;
                encode(Layout::new(&snapshot, &placement, &bytes.checksum))
            }
            RingQuery::Key(ref key) => {
                encode(explain_slot(admin, name, What::Key(key.clone().into()), read).await?)
            }
            RingQuery::Slot(slot) => {
                encode(explain_slot(admin, name, What::Slot(slot), read).await?)
            }
            RingQuery::Change(id) => encode(explain_change(admin, name, id, read).await?),
            RingQuery::Plans => encode(plan::summaries(admin, name, read).await?),
            RingQuery::Plan(plan_id) => {
                let request = v1::GetPlanRequest {
                    ring,
                    mode,
                    plan_id,
                    ..Default::default()
                };
                let plan = admin.plan(request).await?.plan;
                encode(plan.map(|plan| PlanView::new(name.as_str(), plan)))
            }
            RingQuery::History => {
                let known: Vec<_> = previous
                    .data
                    .as_ref()
                    .and_then(|(json, _)| serde_json::from_str(json).ok())
                    .unwrap_or_default();
                encode(history::fetch(admin, name, read, &known).await?)
            }
            RingQuery::Audit => {
                self.audit_access.clone()?;
                let request = v1::ListAuditRequest {
                    ring,
                    mode,
                    limit: AUDIT_RECORDS,
                    ..Default::default()
                };
                let page = admin.list_audit(request).await?;
                let records: Vec<_> = page.records.into_iter().map(Record::from).collect();
                encode(json!({ "records": records, "more": page.more }))
            }
            RingQuery::Balance => {
                let status = if matches!(read, Read::Local) {
                    admin.ring(name, read).await?.balance.unwrap_or_default()
                } else {
                    admin.balance(name).await?
                };
                encode(BalanceView::new(name.as_str(), status))
            }
            RingQuery::Watchers => {
                let servers = admin
                    .cluster_status_with(read, v1::RingDetail::Omitted)
                    .await?
                    .servers;
                let each = servers.into_iter().map(|server| async move {
                    let adoption = self.adoption(name, &server.endpoint).await;
                    let adoption = adoption.map_err(|failure| failure.to_string());
                    (server.endpoint, adoption)
                });
                encode(Adopted::new(ring, join_all(each).await))
            }
        }
    }

    /// Asks one server which epochs its watchers have applied. Each server knows only its own watchers.
    async fn adoption(&self, ring: &RingName, endpoint: &str) -> Result<v1::Adoption> {
        let server = self
            .global
            .at(vec![endpoint.to_owned()], survey::PROBE_LIMIT);
        let status = server.admin()?.ring(ring, Read::Local).await?;
        Ok(status.adoption.unwrap_or_default())
    }
}

fn encode(view: impl Serialize) -> Result<String> {
    serde_json::to_string(&view).map_err(|error| Failure::failed(error, REPORT_BUG))
}
