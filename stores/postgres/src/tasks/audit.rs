//! Finds members that a restore, a failover or a damaged guard has set against the map, and stops a second owner.

use std::{collections::BTreeMap, time::Duration};

use annulus_mover::{
    Audit, AuditReport, Finding, Member, Task, TaskError, Token,
    judge::{self, SlotRecord, SlotState, TokenHistory, owned_slots},
};
use futures::future::join_all;
use tokio::time::timeout;

use super::{
    Result,
    activate::{best_effort, retention_sql},
    inspection::Inspection,
    records::{ABSENT, FENCED, Record, Records, SERVING, STAGED},
    session::{Session, update},
    shared_audit::SharedAudit,
};
use crate::TablesFile;

const STEP_TIMEOUT: Duration = Duration::from_secs(10);

struct Shard {
    session: Session,
    records: Records,
    /// Its slots in the map, sorted.
    owned: Vec<u32>,
    inspection: Inspection,
}

/// What one audit passes to the next.
#[derive(Debug, Default)]
pub(super) struct Memory {
    tokens: TokenHistory,
    /// By address.
    inspections: BTreeMap<String, Inspection>,
    shared: SharedAudit,
}

pub(super) async fn run(config: &TablesFile, audit: &Audit, memory: &mut Memory) -> AuditReport {
    let Memory {
        tokens,
        inspections,
        shared,
    } = memory;
    let map = &audit.map;
    let (mut shards, mut report) = (Vec::new(), AuditReport::default());
    let findings = &mut report.findings;
    let reads = Vec::from_iter(
        map.members
            .iter()
            .map(|member| Shard::read(config, map, member, inspections.get(&member.address))),
    );
    for read in join_all(reads).await {
        match read {
            Ok(shard) => shards.push(shard),
            // A joining member may not be installed yet, and its moves report that.
            Err(finding) if owned_slots(map, &finding.node).is_empty() => {}
            Err(finding) => findings.push(finding),
        }
    }
    *inspections = shards
        .iter()
        .map(|shard| {
            (
                shard.session.member.address.clone(),
                shard.inspection.clone(),
            )
        })
        .collect();
    let highest = shards
        .iter()
        .map(|shard| (shard.highest_token(), &shard.session.member));
    if let Some(finding) = tokens.check(map, highest) {
        findings.push(finding);
        return report;
    }
    let checks = Vec::from_iter(
        shards
            .iter()
            .map(|shard| shard.check(config, audit, &shards)),
    );
    let checked = join_all(checks).await;
    findings.extend(checked.into_iter().flatten());
    // A member without slots serves no tenant, and the moves to it compare its tables.
    let owners: Vec<&Shard> = shards
        .iter()
        .filter(|shard| !shard.owned.is_empty())
        .collect();
    let connections: Vec<_> = owners
        .iter()
        .map(|shard| &shard.session.connection)
        .collect();
    shared.renew(config, &connections).await;
    for member in owners.iter().map(|shard| &shard.session.member) {
        let mut problems = shared.problems.iter();
        if let Some(problem) = problems.find(|problem| problem.address == member.address)
            && findings.iter().all(|other| other.node != member.node)
        {
            findings.push(Finding::new(member, false, problem.sentence()));
        }
    }
    report.notices = collect_notices(&shards);
    report.notices.extend(shared.notice.clone());
    report
}

/// Names each notice once, with the members that have it.
fn collect_notices(shards: &[Shard]) -> Vec<String> {
    let mut nodes = BTreeMap::<_, Vec<&str>>::new();
    for shard in shards {
        for notice in &shard.inspection.notices {
            nodes
                .entry(notice)
                .or_default()
                .push(&shard.session.member.node);
        }
    }
    let named = nodes.iter().map(|(notice, nodes)| match nodes.as_slice() {
        [first, _, _, _, ..] => format!("{first} and {} other shards: {notice}", nodes.len() - 1),
        _ => format!("{}: {notice}", nodes.join(", ")),
    });
    named.collect()
}

impl Shard {
    async fn read(
        config: &TablesFile,
        map: &Task,
        member: &Member,
        last: Option<&Inspection>,
    ) -> Result<Self, Finding> {
        let read = async {
            let session = Session::observe(config, map, member).await?;
            let rows = session.record_rows().await?;
            Ok((session, rows))
        };
        let (session, rows) = limited(read)
            .await
            .map_err(|error| Finding::new(member, false, error.message))?;
        let records = session
            .parse_records(map, &rows)
            .map_err(|error| Finding::new(member, true, error.message))?;
        Ok(Self {
            inspection: Inspection::renew(config, &session, &records, last).await,
            session,
            records,
            owned: owned_slots(map, &member.node),
        })
    }

    async fn check(&self, config: &TablesFile, audit: &Audit, shards: &[Self]) -> Option<Finding> {
        if !self.records.is_named && self.owned.is_empty() {
            return None;
        }
        let member = &self.session.member;
        let contradictions = self.contradictions(audit, shards);
        if !contradictions.is_empty() {
            best_effort(
                "stop a second owner",
                self.close(config, &audit.map, shards),
            )
            .await;
            return Some(Finding::new(member, true, contradictions.join("; ")));
        }
        best_effort(
            "end the fence of a slot that has left",
            self.retain_departed(config, &audit.map, shards),
        )
        .await;
        let problem = self.inspection.problem.clone()?;
        Some(Finding::new(member, self.inspection.has_diverged, problem))
    }

    fn highest_token(&self) -> Token {
        let tokens = self.records.slots.iter().map(|record| record.token);
        tokens.max().unwrap_or_default()
    }

    /// The record of a slot, unless a task has touched it since the map was read.
    fn settled(&self, slot: u32) -> Option<&Record> {
        self.records
            .get(slot)
            .filter(|record| record.token <= self.session.token)
    }

    fn slots_where(&self, condition: impl Fn(&Record) -> bool) -> Vec<u32> {
        let slots = self.session.slots.iter().copied();
        slots
            .filter(|slot| self.settled(*slot).is_some_and(&condition))
            .collect()
    }

    fn owns(&self, record: &Record) -> bool {
        self.owned.binary_search(&record.slot).is_ok()
    }

    fn serves(&self, record: &Record) -> bool {
        record.state == SERVING || (self.records.is_standalone && record.state == ABSENT)
    }

    fn contradictions(&self, audit: &Audit, shards: &[Self]) -> Vec<String> {
        let slot_record = |record: &Record| {
            let mut copies = shards.iter().filter_map(|other| other.settled(record.slot));
            SlotRecord {
                slot: record.slot,
                token: record.token,
                state: match record.state.as_str() {
                    _ if self.serves(record) => SlotState::Serving,
                    FENCED | STAGED => SlotState::Fenced,
                    _ => SlotState::Closed,
                },
                is_outdated: record.state == SERVING
                    && copies.any(|copy| copy.activation > record.activation),
                is_contested: record.contested,
            }
        };
        let mut found = Vec::new();
        if !self.records.is_named {
            found.push(
                "it has lost its name in the ring, in a reinstallation or a restore".to_owned(),
            );
        }
        let records = self
            .session
            .slots
            .iter()
            .filter_map(|slot| self.records.get(*slot));
        found.extend(judge::contradictions(
            audit,
            &self.owned,
            records.map(slot_record),
        ));
        if !self.slots_where(|record| record.contested).is_empty() {
            found.push(
                "copy those writes to the owners, and then run `UPDATE annulus.slots SET contested = false` there, \
                 which lets movers delete them"
                    .to_owned(),
            );
        }
        found
    }

    /// Whether the slot's owner has activated it later. The map alone could come from servers that have lost history.
    fn is_superseded(ours: &Record, shards: &[Self]) -> bool {
        shards.iter().any(|owner| {
            let theirs = owner.records.get(ours.slot);
            owner.owns(ours)
                && theirs.is_some_and(|record| {
                    record.state == SERVING && record.activation > ours.activation
                })
        })
    }

    /// Finishes the activations that could not reach this member. `annulus.enter_all` fails on a fenced slot.
    async fn retain_departed(&self, config: &TablesFile, map: &Task, shards: &[Self]) -> Result {
        let slots = self
            .slots_where(|record| record.state == FENCED && Self::is_superseded(record, shards));
        if slots.is_empty() {
            return Ok(());
        }
        let mut session = Session::open(config, map, &self.session.member).await?;
        session.slots = slots;
        // A deletion whose token is in the map may have begun since the records were read.
        let retain = retention_sql(map, &session.slots);
        session
            .change(&format!("{retain} AND state = 'fenced'"))
            .await?;
        session.clear_changes().await
    }

    /// Stops serving other members' slots.
    async fn close(&self, config: &TablesFile, map: &Task, shards: &[Self]) -> Result {
        let slots =
            self.slots_where(|record| self.serves(record) && Self::is_superseded(record, shards));
        if slots.is_empty() {
            return Ok(());
        }
        let statements = [
            update(&slots, "contested = true"),
            retention_sql(map, &slots),
        ]
        .join("; ");
        let mut session = Session::open(config, map, &self.session.member).await?;
        session.slots.clone_from(&slots);
        session.change_exclusively(&slots, &statements).await
    }
}

pub(super) async fn limited<T>(step: impl Future<Output = Result<T>>) -> Result<T> {
    let result = timeout(STEP_TIMEOUT, step).await;
    result.unwrap_or_else(|_| {
        Err(TaskError::new(format!(
            "no response within {STEP_TIMEOUT:?}"
        )))
    })
}
