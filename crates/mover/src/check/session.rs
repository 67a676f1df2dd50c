//! Issues tasks as the servers would, and tracks what the members must hold.

use std::collections::BTreeMap;

use tokio::{net::TcpSocket, time::timeout};

use super::{Config, Probe, Result, violation};
use crate::{Group, Member, Origin, Output, Perform, Task, TaskError, TaskKind, Token};

/// The index of the member that owns the moving slots when a case begins.
pub(super) const FIRST: usize = 0;
pub(super) const SECOND: usize = 1;
pub(super) const MOVING: [u32; 2] = [0, 1];
/// For each member, a slot that it always serves, and that no move may touch.
pub(super) const RESIDENT: [u32; 2] = [2, 3];
pub(super) const KEYS_PER_SLOT: usize = 4;
pub(super) const TOKEN_HINT: &str =
    "Store and compare a token as two 64-bit integers, the generation first";

/// A check of one mover on two scratch members.
#[derive(Debug)]
pub struct Check<'a, M, P> {
    pub(super) mover: &'a M,
    pub(super) probe: Option<&'a P>,
    pub(super) config: Config,
    /// An address that refuses connections, with the socket that reserves it.
    pub(super) unreachable: (String, TcpSocket),
    /// The keys of slots 0 to 3.
    pub(super) keys: [Vec<u64>; 4],
    pub(super) history: History,
    /// The result of the tests that need new stores. They run at the start, and the case `wrong-identity` reports it.
    pub(super) new_stores: Result,
    /// Whether all of those tests could run.
    pub(super) has_tested_join: bool,
}

/// The effects of the tasks and writes so far.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) generation: u64,
    pub(super) counter: u64,
    pub(super) move_id: u64,
    pub(super) cursor: String,
    /// The last task other than a survey, for messages.
    pub(super) last_task: String,
    /// Each member's activation of the moving slots, if this run made one.
    pub(super) activations: [Option<Token>; 2],
    /// Whether each member must name the other as the moving slots' destination.
    pub(super) has_destination: [bool; 2],
    /// The last acknowledged value of each key.
    pub(super) values: BTreeMap<u64, Option<String>>,
    pub(super) write_rounds: usize,
}

impl<M: Perform, P: Probe> Check<'_, M, P> {
    pub(super) fn member(&self, index: usize) -> Member {
        Member {
            node: format!("scratch{}", index + 1),
            address: self.config.addresses[index].clone(),
            zone: "z1".to_owned(),
            dead: false,
        }
    }

    pub(super) fn next_token(&mut self) -> Token {
        self.history.counter += 1;
        self.last_token()
    }

    pub(super) fn last_token(&self) -> Token {
        Token {
            generation: self.history.generation,
            counter: self.history.counter,
        }
    }

    /// A task that moves the slots away from `source`, or deletes its copy. A copy begins a new move.
    pub(super) fn task(&mut self, kind: TaskKind, source: usize) -> Task {
        let token = self.next_token();
        if kind == TaskKind::Copy {
            self.history.move_id = token.counter;
            self.history.cursor.clear();
        }
        let (source, other) = (self.member(source), self.member(1 - source));
        let is_delete = kind == TaskKind::Delete;
        let old_owner = if is_delete { &other } else { &source };
        Task {
            kind,
            origin: Origin::Transition,
            cluster: "c".repeat(32),
            ring: "mover-check".to_owned(),
            move_id: self.history.move_id,
            token,
            epoch: token.counter,
            slots: MOVING.to_vec(),
            groups: vec![Group {
                slots: MOVING.to_vec(),
                old: vec![old_owner.node.clone()],
                new: vec![other.node.clone()],
            }],
            members: vec![source.clone(), other.clone()],
            source: Some(source),
            target: (!is_delete).then_some(other),
            cursor: self.history.cursor.clone(),
            lease_ms: self.config.timeout.as_millis() as u64,
            slot_bits: self.config.slot_bits.into(),
            hash: self.config.hash.as_str().to_owned(),
            seed: 0,
            hash_tags: false,
            rf: 1,
        }
    }

    pub(super) fn first_activation(
        &mut self,
        origin: Origin,
        member: usize,
        slots: &[u32],
    ) -> Task {
        let target = self.member(member);
        let group = Group {
            slots: slots.to_vec(),
            old: Vec::new(),
            new: vec![target.node.clone()],
        };
        Task {
            origin,
            source: None,
            slots: slots.to_vec(),
            groups: Vec::from_iter((!slots.is_empty()).then_some(group)),
            members: vec![target],
            cursor: String::new(),
            ..self.task(TaskKind::Activate, 1 - member)
        }
    }

    pub(super) fn survey(&mut self, member: usize) -> Task {
        Task {
            kind: TaskKind::Survey,
            ..self.first_activation(Origin::Recovery, member, &[])
        }
    }

    /// Performs a task that may fail, but must end.
    pub(super) async fn attempt(
        &self,
        task: &Task,
    ) -> Result<std::result::Result<Output, TaskError>> {
        let limit = self.config.timeout;
        let ended = timeout(limit, self.mover.perform(task)).await;
        ended.or_else(|_| violation(format!("{} did not end within {limit:?}", describe(task))))
    }

    pub(super) async fn succeed(&mut self, task: &Task) -> Result<Output> {
        let result = self.attempt(task).await?;
        self.record(task, result)
    }

    /// Notes the result of a task that must succeed.
    pub(super) fn record(
        &mut self,
        task: &Task,
        result: std::result::Result<Output, TaskError>,
    ) -> Result<Output> {
        let output = result.or_else(|error| {
            let failure = format!("{} failed: {error}", describe(task));
            violation(match error.stored_token {
                Some(stored) if stored < task.token => format!(
                    "{failure}. Its token {} is above the stored_token {stored}. {TOKEN_HINT}",
                    task.token
                ),
                _ => failure,
            })
        })?;
        let target = usize::from(
            task.target
                .as_ref()
                .is_some_and(|target| target.node == self.member(SECOND).node),
        );
        let history = &mut self.history;
        match task.kind {
            TaskKind::Survey => return Ok(output),
            TaskKind::Fence => history.has_destination[1 - target] = true,
            TaskKind::Unfence | TaskKind::Cancel => history.has_destination[1 - target] = false,
            TaskKind::Activate if task.slots.starts_with(&MOVING) => {
                history.activations[target] = Some(task.token);
                history.has_destination[target] = false;
            }
            // The slots move separately, so their activations differ.
            TaskKind::Activate if task.origin == Origin::Transition => {
                history.activations[target] = None;
                history.has_destination[target] = false;
            }
            _ => {}
        }
        if let Some(cursor) = &output.cursor {
            history.cursor.clone_from(cursor);
        }
        history.last_task = describe(task);
        Ok(output)
    }

    /// Performs these tasks of a move, and returns them.
    pub(super) async fn steps(&mut self, source: usize, kinds: &[TaskKind]) -> Result<Vec<Task>> {
        let mut tasks = Vec::new();
        for kind in kinds {
            let task = self.task(*kind, source);
            self.succeed(&task).await?;
            tasks.push(task);
        }
        Ok(tasks)
    }

    /// Performs a task that must fail for `reason`.
    pub(super) async fn refuse(&mut self, task: &Task, reason: &str) -> Result<TaskError> {
        let name = describe(task);
        self.history.last_task = format!("the refused {name}");
        match self.attempt(task).await? {
            Ok(_) => violation(format!("{name} succeeded although {reason}")),
            Err(error) => Ok(error),
        }
    }
}

pub(super) fn describe(task: &Task) -> String {
    let kind = match (task.kind, task.origin) {
        (TaskKind::Activate, Origin::Bootstrap) => "bootstrap's activate",
        (TaskKind::Activate, Origin::Recovery) => "recovery's activate",
        (kind, _) => kind.as_str(),
    };
    match (&task.source, &task.target) {
        (Some(source), Some(target)) => format!("{kind} from {} to {}", source.node, target.node),
        (Some(member), None) | (None, Some(member)) => format!("{kind} on {}", member.node),
        (None, None) => kind.to_owned(),
    }
}
