//! The real mover on a simulated host, with tasks that take one transaction at a time.

use std::{pin::pin, time::Duration};

use annulus_client::{AdminClient, AdminConfig};
use annulus_mover::{
    Config, Mover, Output, Perform, StoreSize, SurveyEntry, Task, TaskError, TaskKind, Token,
};
use annulus_test_support::external::{self as store, Failure, SlotState};
use tokio::time::{sleep, timeout};

use super::{Shared, State};
use crate::{load::ClientPlan, record::Record};

/// Shorter than a lease, so that the driver can tell which of them ended a task.
pub(super) const FENCE_TIMEOUT: Duration = Duration::from_secs(4);
const STEP: Duration = Duration::from_millis(10);

pub(super) async fn run(
    plan: ClientPlan,
    mut admin: AdminConfig,
    shared: Shared,
) -> turmoil::Result {
    // Request IDs must differ between movers and their restarts.
    admin.seed = Some(fastrand::u64(..));
    let mut config = Config::new(plan.ring.clone(), plan.host());
    config.fence_timeout = FENCE_TIMEOUT;
    let host = Some(plan.host());
    let program = Program {
        host: plan.host(),
        shared: shared.clone(),
        record: plan.record,
    };
    let stop = async {
        while shared.with(|state| state.stopping != host) {
            sleep(STEP).await;
        }
    };
    let mut running = pin!(Mover::new(AdminClient::start(admin)?, config, program).run(stop));
    loop {
        if shared.with(|state| state.frozen == host) {
            sleep(STEP).await;
        } else if let Ok(ended) = timeout(STEP, &mut running).await {
            shared.with(|state| state.stopping = None);
            return Ok(ended?);
        }
    }
}

pub(super) struct Program {
    pub host: String,
    pub shared: Shared,
    pub record: Record,
}

impl Perform for Program {
    fn size_interval(&self) -> Option<Duration> {
        Some(Duration::from_secs(1))
    }

    async fn sizes(&self, map: &Task) -> Vec<StoreSize> {
        let slots = self.shared.with(|state| state.slot_bytes.clone());
        let members = map.members.iter().filter(|_| !slots.is_empty());
        let sizes = members.map(|member| {
            let mut size = StoreSize::default();
            (size.node, size.slots, size.room_bytes) =
                (member.node.clone(), slots.clone(), Some(1 << 40));
            size
        });
        sizes.collect()
    }

    async fn perform(&self, task: &Task) -> Result<Output, TaskError> {
        let mut process = Process::start(self, task);
        let store::Task { source, target, .. } = &process.run.task;
        let name = format!("{} {} of move {}", task.kind, task.token, task.move_id);
        self.record.say(
            &self.host,
            &format!("{name}: {:?} from {source:?} to {target:?}", task.slots),
        );
        while process.result.is_none() {
            sleep(STEP).await;
            if self.shared.with(|state| state.hung != Some(task.token)) {
                process.result = self
                    .shared
                    .with(|state| state.step_from(&self.host, &mut process.run));
            }
        }
        if task.kind == TaskKind::Fence
            && self
                .shared
                .with(|state| std::mem::take(&mut state.fails_fence))
        {
            process.result = Some(Err(Failure::Unreachable));
        }
        if self.shared.with(|state| state.fails_handover(task)) {
            process.result = Some(Err(Failure::Refused("the follower is restoring")));
        }
        self.record
            .say(&self.host, &format!("{name}: {:?}", process.result));
        process.result.transpose().map_err(task_error)?;
        let entries = self.shared.with(|state| survey_entries(state, task));
        Ok(Output {
            cursor: None,
            entries,
        })
    }
}

impl State {
    /// Whether the task prepares a handover to the failing follower.
    fn fails_handover(&mut self, task: &Task) -> bool {
        let mut groups = task.groups.iter();
        let fails = task.kind == TaskKind::CatchUp
            && groups.any(|group| group.new.first() == self.failing_follower.as_ref());
        self.drawn.extend(fails.then_some("failed handover"));
        fails
    }
}

/// A running task. If it is dropped before its end, it becomes an orphan.
struct Process {
    shared: Shared,
    run: store::Run,
    result: Option<Result<(), Failure>>,
}

impl Process {
    fn start(program: &Program, task: &Task) -> Self {
        program.shared.with(|state| {
            state
                .running
                .insert(task.token, (program.host.clone(), task.clone()));
            if task.kind == TaskKind::Activate
                && task.source.is_some()
                && std::mem::take(&mut state.hangs_activation)
            {
                state.hung = Some(task.token);
            }
            if let (TaskKind::Copy, Some(target)) = (task.kind, &task.target)
                && state.store.record(&target.node, task.slots[0]).state == SlotState::Retained
            {
                state.drawn.insert("slot returned during grace");
            }
        });
        Self {
            shared: program.shared.clone(),
            run: store::Run::new(store_task(task)),
            result: None,
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.shared.with(|state| {
            state.running.remove(&token_of(self.run.task.token));
            if self.result.is_none() {
                state.orphans.push(self.run.clone());
            }
        });
    }
}

fn token_of((generation, counter): store::Token) -> Token {
    Token {
        generation,
        counter,
    }
}

fn store_task(task: &Task) -> store::Task {
    let task = task.clone();
    let groups = task.groups.into_iter().map(|group| store::Group {
        slots: group.slots,
        old: group.old,
        new: group.new,
    });
    store::Task {
        task: task.kind.to_string(),
        origin: format!("{:?}", task.origin).to_lowercase(),
        token: (task.token.generation, task.token.counter),
        source: task.source.map(|member| member.node),
        target: task.target.map(|member| member.node),
        groups: groups.collect(),
        addresses: task
            .members
            .into_iter()
            .map(|member| (member.node, member.address))
            .collect(),
    }
}

fn task_error(failure: Failure) -> TaskError {
    TaskError {
        message: format!("{failure:?}"),
        copy_again: failure == Failure::CopyAgain,
        stored_token: match failure {
            Failure::StaleToken(stored) => Some(token_of(stored)),
            _ => None,
        },
    }
}

fn survey_entries(state: &State, task: &Task) -> Vec<SurveyEntry> {
    let (TaskKind::Survey, Some(target)) = (task.kind, &task.target) else {
        return Vec::new();
    };
    let entry = |(slot, record): (u32, &store::Record)| {
        let (to_node, to_address) = record.destination.clone().unwrap_or_default();
        SurveyEntry {
            slots: vec![slot],
            state: record.state.as_str().to_owned(),
            activation: record.activation.map(token_of),
            to_node,
            to_address,
            replicas: record.replicas.clone(),
        }
    };
    (0..)
        .zip(&state.store.nodes[&target.node].slots)
        .map(entry)
        .collect()
}
