//! The mover's side: turns each task into steps on its nodes. No row passes through the mover.

mod audit;
mod probe;
mod remote;

use std::time::Duration;

use annulus_client::{Channels, Dial};
use annulus_mover::judge::TokenHistory;
use annulus_mover::{
    Audit, AuditReport, Finding, Member, Origin, Output, Perform, StoreSize, SurveyEntry, Task,
    TaskError, TaskKind,
};
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::time::timeout;
use tracing::warn;

pub(crate) use self::remote::Remote;
use crate::{
    error::{StepResult, at_node, fail},
    wire::{self, Step},
};

/// An activation waits this long for the old owner, which the next move's fence waits for in turn.
const RETAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How many nodes an audit or an estimate asks at once.
const CONCURRENT_NODES: usize = 32;

/// Performs the tasks of a ring whose nodes are [`Shard`](crate::Shard)s, and audits them. It is what
/// `annulus mover` uses without `--exec`, and also the [`Probe`](annulus_mover::check::Probe) of a check.
///
/// ```no_run
/// # use annulus_shard::{BoxError, ShardMover, client::{AdminClient, Dial}, mover::{Config, Mover}};
/// # async fn run() -> Result<(), BoxError> {
/// let admin = AdminClient::new(["127.0.0.1:7001"])?;
/// let config = Config::new("users".parse()?, "ops".to_owned());
/// Mover::new(admin, config, ShardMover::new(Dial::default())).run(std::future::pending()).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct ShardMover {
    channels: Channels,
    size_interval: Option<Duration>,
    tokens: Mutex<TokenHistory>,
}

impl ShardMover {
    /// Reaches nodes through `dial`. With TLS, that needs an `operator` certificate.
    #[must_use]
    pub fn new(dial: Dial) -> Self {
        Self {
            channels: Channels::new(dial),
            size_interval: None,
            tokens: Mutex::default(),
        }
    }

    /// Also reports each slot's [bytes](crate::Storage::slot_bytes), at most once per `interval`.
    #[must_use]
    pub fn with_sizes(mut self, interval: Duration) -> Self {
        self.size_interval = Some(interval);
        self
    }

    async fn send(&self, member: &Member, request: wire::StepRequest) -> StepResult<wire::Records> {
        let remote = Remote::new(&self.channels, &peer(member))?;
        let response = remote.answer(remote.client()?.step(request).await)?;
        match response.failure {
            None => Ok(response.records.unwrap_or_default()),
            Some(failure) => Err(remote.refused(at_node(&member.node, failure.into()))),
        }
    }

    async fn step(
        &self,
        task: &Task,
        step: Step,
        member: &Member,
        other: Option<&Member>,
    ) -> StepResult {
        self.send(member, request(task, step, member, other))
            .await
            .map(drop)
    }

    async fn inspect(&self, task: &Task, member: &Member) -> StepResult<wire::Records> {
        let remote = Remote::new(&self.channels, &peer(member))?;
        remote.answer(remote.client()?.inspect(address(task, member)).await)
    }

    async fn measure(&self, map: &Task, member: &Member) -> StepResult<StoreSize> {
        let remote = Remote::new(&self.channels, &peer(member))?;
        let sizes = remote.answer(remote.client()?.measure(address(map, member)).await)?;
        let mut size = StoreSize::default();
        size.node.clone_from(&member.node);
        size.slots.extend(sizes.slots);
        size.room_bytes = sizes.room_bytes;
        Ok(size)
    }

    async fn advance(&self, task: &Task, source: &Member, target: &Member) -> StepResult {
        let on_source = |step| self.step(task, step, source, Some(target));
        let on_target = |step| self.step(task, step, target, Some(source));
        match task.kind {
            TaskKind::Copy => {
                let mut track = request(task, Step::Track, source, Some(target));
                let mut copy = request(task, Step::Copy, target, Some(source));
                let id = fastrand::u64(..);
                (track.tracking, copy.tracking) = (id, id);
                let records = self.send(source, track).await?;
                copy.activations = activations(&records, source, &task.slots)?;
                self.send(target, copy).await.map(drop)
            }
            TaskKind::CatchUp => {
                on_source(Step::Confirm).await?;
                on_target(Step::Verify).await
            }
            TaskKind::Fence => {
                on_source(Step::Confirm).await?;
                on_target(Step::Sync).await?;
                on_source(Step::Fence).await?;
                on_target(Step::Finish).await
            }
            TaskKind::Unfence => on_source(Step::Unfence).await,
            TaskKind::Cancel => on_source(Step::Cancel).await,
            TaskKind::Activate => {
                let activate = wire::StepRequest {
                    fence: parse_token(&task.cursor),
                    ..request(task, Step::Activate, target, Some(source))
                };
                self.send(target, activate).await?;
                if source.dead {
                    return Ok(());
                }
                // A source that misses this stays fenced, and forwards by the map.
                match timeout(RETAIN_TIMEOUT, on_source(Step::Retain)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) if error.stored_token.is_some() => return Err(error),
                    Ok(Err(error)) => warn!(%error, "cannot tell the old owner of the switch"),
                    Err(_) => warn!(
                        node = source.node,
                        "the old owner did not confirm the switch"
                    ),
                }
                Ok(())
            }
            TaskKind::Delete | TaskKind::Survey => fail(format!("a {} has one member", task.kind)),
        }
    }

    /// Erases `member`'s copies, but only of slots that their owner serves.
    async fn delete(&self, task: &Task, member: &Member) -> StepResult {
        for group in &task.groups {
            let is_owner = |owner: &&Member| group.new.first() == Some(&owner.node);
            let Some(owner) = task.members.iter().find(is_owner) else {
                return fail("the task does not name the slots' owner");
            };
            let records = self.inspect(task, owner).await?;
            let erase = wire::StepRequest {
                slots: group.slots.clone(),
                activations: activations(&records, owner, &group.slots)?,
                ..request(task, Step::Erase, member, Some(owner))
            };
            self.send(member, erase).await?;
        }
        Ok(())
    }

    async fn survey(&self, task: &Task, member: &Member) -> StepResult<Vec<SurveyEntry>> {
        let records = self
            .send(member, request(task, Step::Survey, member, None))
            .await?;
        let entry = |group: wire::records::Group| {
            let record = group.record.unwrap_or_default();
            let destination = record.destination.clone().unwrap_or_default();
            SurveyEntry {
                slots: group.slots,
                state: record.state().name().to_owned(),
                activation: record.activation(),
                to_node: destination.node,
                to_address: destination.address,
                replicas: Vec::new(),
            }
        };
        Ok(records.groups.into_iter().map(entry).collect())
    }
}

impl Perform for ShardMover {
    const AUDITS: bool = true;
    const PROBES: bool = true;

    async fn perform(&self, task: &Task) -> Result<Output, TaskError> {
        expect_one_replica(task)?;
        let mut output = Output {
            cursor: (task.kind == TaskKind::Fence).then(|| task.token.to_string()),
            ..Output::default()
        };
        match (task.kind, task.origin, &task.source, &task.target) {
            (TaskKind::Survey, _, _, Some(member)) => {
                output.entries = self.survey(task, member).await?
            }
            (TaskKind::Delete, _, Some(member), _) => self.delete(task, member).await?,
            (TaskKind::Activate, Origin::Bootstrap, _, Some(member)) => {
                self.step(task, Step::Bootstrap, member, None).await?;
            }
            (TaskKind::Activate, Origin::Recovery, _, Some(member)) => {
                self.step(task, Step::Recover, member, None).await?;
            }
            (_, _, Some(source), Some(target)) => self.advance(task, source, target).await?,
            _ => return fail(format!("the {} lacks its source or target", task.kind)),
        }
        Ok(output)
    }

    fn size_interval(&self) -> Option<Duration> {
        self.size_interval
    }

    async fn sizes(&self, map: &Task) -> Vec<StoreSize> {
        let members: Vec<_> = map
            .members
            .iter()
            .map(|member| self.measure(map, member))
            .collect();
        let results: Vec<_> = stream::iter(members)
            .buffered(CONCURRENT_NODES)
            .collect()
            .await;
        let log = |error: &TaskError| warn!(%error, "cannot measure a node");
        results
            .into_iter()
            .filter_map(|size| size.inspect_err(log).ok())
            .collect()
    }

    async fn audit(&self, audit: &Audit) -> Vec<Finding> {
        self.audit_report(audit).await.findings
    }

    async fn audit_report(&self, audit: &Audit) -> AuditReport {
        let mut report = AuditReport::default();
        report.findings = audit::run(self, audit, &mut report.unreachable).await;
        report
    }
}

fn expect_one_replica(task: &Task) -> StepResult {
    if task.rf == 1 {
        return Ok(());
    }
    fail(format!(
        "ring {} has {} replicas, but annulus-shard supports only one, so no node serves; create a ring with \
         `--rf 1` instead",
        task.ring, task.rf
    ))
}

/// Reads the cursor in which a fence passes its token to the activation.
fn parse_token(cursor: &str) -> Option<wire::Token> {
    let (generation, counter) = cursor.split_once('.')?;
    Some(wire::Token {
        generation: generation.parse().ok()?,
        counter: counter.parse().ok()?,
    })
}

fn peer(member: &Member) -> wire::Peer {
    wire::Peer {
        node: member.node.clone(),
        address: member.address.clone(),
    }
}

fn address(task: &Task, member: &Member) -> wire::Address {
    wire::Address {
        cluster: task.cluster.clone(),
        ring: task.ring.clone(),
        node: member.node.clone(),
    }
}

fn request(task: &Task, step: Step, member: &Member, other: Option<&Member>) -> wire::StepRequest {
    wire::StepRequest {
        address: Some(address(task, member)),
        layout: Some(wire::Layout {
            slot_bits: task.slot_bits,
            hash: task.hash.clone(),
            seed: task.seed,
            hash_tags: task.hash_tags,
        }),
        token: Some(task.token.into()),
        epoch: task.epoch,
        step: step.into(),
        slots: task.slots.clone(),
        peer: other.map(peer),
        ..Default::default()
    }
}

/// The owner's activation of each slot. Fails unless it serves them all.
fn activations(
    records: &wire::Records,
    owner: &Member,
    slots: &[u32],
) -> StepResult<Vec<wire::Token>> {
    let records = records.by_slot();
    let activation = |slot| match records.get(slot) {
        Some(record) if record.is_serving() => Ok(record.activation.unwrap_or_default()),
        record => fail(format!(
            "{}: slot {slot} is {}, expected serving",
            owner.node,
            record.map_or("absent", |record| record.describe())
        )),
    };
    slots.iter().map(activation).collect()
}
