//! The scenarios. Each begins with the moving slots on the first member.

use tokio::time::{Instant, timeout};

use super::{
    Probe, Result,
    expect::State::{Absent, Fenced, Retained, Serving, Staged},
    session::{Check, FIRST, MOVING, RESIDENT, SECOND},
};
use crate::{
    Member, Origin, Perform, Task,
    TaskKind::{self, Activate, Cancel, CatchUp, Copy, Delete, Fence, Unfence},
};

pub(super) const UNTIL_FENCED: [TaskKind; 3] = [Copy, CatchUp, Fence];
const UNTIL_ACTIVE: [TaskKind; 4] = [Copy, CatchUp, Fence, Activate];
/// A canceled move, and then one whose first fence is lifted.
pub(super) const EVERY_TASK: [TaskKind; 10] = [
    Copy, Cancel, Copy, CatchUp, Fence, Unfence, CatchUp, Fence, Activate, Delete,
];
/// When a task is interrupted, in percent of its duration. A program spends the first part on its start.
const INTERRUPTIONS: [u32; 4] = [30, 60, 80, 90];

/// One scenario of the check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    /// Each task leaves the right records and rows, while the source receives writes.
    Move,
    /// Each task runs again, with the same and with a higher token.
    Repeated,
    /// Tasks whose claims have expired run after newer ones. Each slot has its own token, a pair of integers.
    Late,
    /// Each task is stopped midway, and runs again.
    Interrupted,
    /// Tasks name another cluster, ring or node than the member has recorded, or meet a store without an identity.
    WrongIdentity,
    /// Tasks contradict the slots' states.
    WrongMap,
    /// Slots return to a member that retains their old rows.
    ReturnDuringGrace,
    /// The target or the source is unreachable.
    Unreachable,
    /// A recovery ends a fenced move, on either side.
    Recovery,
}

impl Case {
    /// Every case, the simplest first.
    pub const ALL: [Self; 9] = [
        Self::Move,
        Self::Repeated,
        Self::Late,
        Self::Interrupted,
        Self::WrongIdentity,
        Self::WrongMap,
        Self::ReturnDuringGrace,
        Self::Unreachable,
        Self::Recovery,
    ];

    /// The name on the command line and in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Move => "move",
            Self::Repeated => "repeated",
            Self::Late => "late",
            Self::Interrupted => "interrupted",
            Self::WrongIdentity => "wrong-identity",
            Self::WrongMap => "wrong-map",
            Self::ReturnDuringGrace => "return-during-grace",
            Self::Unreachable => "unreachable",
            Self::Recovery => "recovery",
        }
    }
}

impl<M: Perform, P: Probe> Check<'_, M, P> {
    /// Runs one case, which takes up to about 140 tasks. Cases are independent of each other.
    ///
    /// # Errors
    /// [`CheckError::Violation`](super::CheckError::Violation) with the first breach of the contract.
    pub async fn run(&mut self, case: Case) -> Result {
        self.reset().await?;
        match case {
            Case::Move => self.plain_move().await,
            Case::Repeated => self.repeated().await,
            Case::Late => self.late().await,
            Case::Interrupted => self.interrupted().await,
            Case::WrongIdentity => self.wrong_identity().await,
            Case::WrongMap => self.wrong_map().await,
            Case::ReturnDuringGrace => self.return_during_grace().await,
            Case::Unreachable => self.unreachable_member().await,
            Case::Recovery => self.recovery().await,
        }
    }

    /// What no case shows.
    #[must_use]
    pub fn not_checked(&self) -> Vec<&'static str> {
        let rows = "any row, or the store's refusals of requests, because there is no probe";
        let mut gaps = Vec::from_iter(self.probe.is_none().then_some(rows));
        if !self.has_tested_join {
            gaps.push(
                "a move to a store without an identity, which needs a probe and two new stores",
            );
        }
        gaps.extend([
            "durability when a store crashes",
            "tasks that overlap, which need each token check to be atomic with its change",
            "damaged copies, large slots, and rows of absent slots",
            "several replicas",
        ]);
        gaps
    }

    async fn plain_move(&mut self) -> Result {
        self.step_under_load(FIRST, Copy).await?;
        self.expect(Serving, Staged).await?;
        self.step_under_load(FIRST, CatchUp).await?;
        self.change_rows(FIRST).await?;
        self.step_under_load(FIRST, Fence).await?;
        self.expect(Fenced, Staged).await?;
        self.steps(FIRST, &[Activate]).await?;
        self.expect(Retained, Serving).await?;
        self.change_rows(SECOND).await?;
        self.steps(FIRST, &[Delete]).await?;
        self.expect(Absent, Serving).await
    }

    async fn repeated(&mut self) -> Result {
        for kind in EVERY_TASK {
            let mut task = self.task(kind, FIRST);
            self.succeed(&task).await?;
            match kind {
                Copy | Unfence => self.change_rows(FIRST).await?,
                Activate => self.change_rows(SECOND).await?,
                _ => {}
            }
            self.succeed(&task).await?;
            task.token = self.next_token();
            self.succeed(&task).await?;
        }
        self.expect(Absent, Serving).await
    }

    async fn late(&mut self) -> Result {
        self.token_order().await?;
        self.tokens_per_slot(FIRST, MOVING[1]).await?;
        self.tokens_per_slot(SECOND, MOVING[0]).await?;
        self.tokens_of_all_slots(SECOND).await?;
        self.late_in_moves().await
    }

    /// Each late task meets states that allow it, so only its token can stop it. There is no survey in
    /// between, because that would raise the tokens on the other tasks' behalf.
    async fn late_in_moves(&mut self) -> Result {
        // Only the target can stop this copy.
        let copy = self.task(Copy, FIRST);
        self.steps(SECOND, &[Delete]).await?;
        self.refuse_late(&[copy]).await?;
        let copy = self.task(Copy, FIRST);
        let cancel = self.steps(FIRST, &[Cancel]).await?;
        let delete = self.steps(SECOND, &[Delete]).await?;
        self.refuse_late(&[copy]).await?;
        let copied = self.steps(FIRST, &[Copy, CatchUp]).await?;
        self.refuse_late(&delete).await?;
        let fence = self.task(Fence, FIRST);
        let unfence = self.steps(FIRST, &[Unfence]).await?;
        self.refuse_late(&[fence]).await?;
        self.change_rows(FIRST).await?;
        self.steps(FIRST, &[CatchUp]).await?;
        self.refuse_late(&copied).await?;
        self.steps(FIRST, &[Fence]).await?;
        self.refuse_late(&[cancel, unfence].concat()).await?;
        let activate = self.steps(FIRST, &[Activate]).await?;
        self.steps(SECOND, &UNTIL_ACTIVE).await?;
        self.steps(FIRST, &UNTIL_FENCED).await?;
        self.refuse_late(&activate).await?;
        self.steps(FIRST, &[Activate]).await?;
        self.expect(Retained, Serving).await
    }

    async fn refuse_late(&mut self, tasks: &[Task]) -> Result {
        for task in tasks {
            self.refuse_token(task, "a task with a higher token had run")
                .await?;
        }
        Ok(())
    }

    async fn interrupted(&mut self) -> Result {
        let mut durations = Vec::new();
        for kind in EVERY_TASK {
            let start = Instant::now();
            self.steps(FIRST, &[kind]).await?;
            durations.push(start.elapsed());
        }
        for (kind, duration) in EVERY_TASK.into_iter().zip(durations) {
            if matches!(kind, CatchUp | Fence) {
                self.change_rows(SECOND).await?;
            }
            let mut task = self.task(kind, SECOND);
            for percent in INTERRUPTIONS {
                let _any_result =
                    timeout(duration * percent / 100, self.mover.perform(&task)).await;
                task.token = self.next_token();
            }
            self.succeed(&task).await?;
        }
        self.expect(Serving, Absent).await
    }

    async fn wrong_identity(&mut self) -> Result {
        let served = [MOVING[0], MOVING[1], RESIDENT[FIRST]];
        for task in [
            self.survey(FIRST),
            self.first_activation(Origin::Recovery, FIRST, &served),
            self.first_activation(Origin::Bootstrap, FIRST, &served),
        ] {
            self.refuse_other_names(&task, &[FIRST]).await?;
        }
        for kind in EVERY_TASK {
            let task = self.task(kind, FIRST);
            let needed: &[usize] = match kind {
                Unfence | Cancel => &[FIRST],
                Activate => &[SECOND],
                _ => &[FIRST, SECOND],
            };
            self.refuse_other_names(&task, needed).await?;
            self.succeed(&task).await?;
        }
        self.expect(Absent, Serving).await?;
        self.new_stores.clone()
    }

    /// Changes one part of the identity at a time. `needed` are the members that the task cannot do without.
    async fn refuse_other_names(&mut self, task: &Task, needed: &[usize]) -> Result {
        let (mut cluster, mut ring) = (task.clone(), task.clone());
        // The names begin like the right ones, which a comparison of prefixes would accept.
        cluster.cluster.replace_range(31.., "d");
        ring.ring.push('2');
        let mut wrong = vec![
            (cluster, "it named another cluster".to_owned()),
            (ring, "it named another ring".to_owned()),
        ];
        for &member in needed {
            let node = self.member(member).node;
            let reason = format!("stranger's address led to {node}");
            wrong.push((as_stranger(task, &node), reason));
        }
        for (task, reason) in wrong {
            let reason = format!(
                "{reason}. Record each store's identity, and check its cluster, ring and node in every task"
            );
            self.refuse(&task, &reason).await?;
        }
        Ok(())
    }

    async fn wrong_map(&mut self) -> Result {
        self.refuse_steps(
            SECOND,
            &[Copy, Unfence, Cancel],
            "the source did not have the slots",
        )
        .await?;
        self.refuse_steps(
            FIRST,
            &[CatchUp, Fence, Activate, Delete],
            "scratch2 had no copy",
        )
        .await?;
        if self.probe.is_some() {
            let task = self.first_activation(Origin::Bootstrap, FIRST, &[RESIDENT[FIRST]]);
            self.refuse(&task, "the member had rows of other slots")
                .await?;
        }
        self.expect(Serving, Absent).await?;

        self.steps(FIRST, &UNTIL_FENCED).await?;
        self.refuse_steps(FIRST, &[Delete], "the owner did not serve")
            .await?;
        self.refuse_steps(SECOND, &[Copy], "the source did not serve")
            .await?;
        let task = self.first_activation(Origin::Bootstrap, FIRST, &[0, 1, RESIDENT[FIRST]]);
        self.refuse(&task, "the member had fenced slots").await?;
        self.expect(Fenced, Staged).await?;

        self.steps(FIRST, &[Activate]).await?;
        self.refuse_steps(FIRST, &[Unfence, Cancel], "the slots had moved away")
            .await?;
        self.assign(Origin::Recovery, FIRST, true).await?;
        self.refuse_steps(FIRST, &[Copy, Delete], "it had to erase serving slots")
            .await?;
        self.expect(Serving, Serving).await
    }

    pub(super) async fn refuse_steps(
        &mut self,
        source: usize,
        kinds: &[TaskKind],
        reason: &str,
    ) -> Result {
        for kind in kinds {
            let task = self.task(*kind, source);
            self.refuse(&task, reason).await?;
        }
        Ok(())
    }

    async fn return_during_grace(&mut self) -> Result {
        self.steps(FIRST, &UNTIL_ACTIVE).await?;
        self.change_rows(SECOND).await?;
        let delete = self.task(Delete, FIRST);
        self.steps(SECOND, &[Copy, CatchUp]).await?;
        self.refuse_late(&[delete]).await?;
        self.expect(Staged, Serving).await?;
        self.steps(SECOND, &[Fence, Activate]).await?;
        self.expect(Serving, Retained).await
    }

    async fn unreachable_member(&mut self) -> Result {
        self.steps(FIRST, &[Copy]).await?;
        for kind in [Unfence, Cancel] {
            self.steps(FIRST, &[CatchUp, Fence]).await?;
            let task = self.task_without(SECOND, kind);
            self.succeed(&task).await?;
            self.change_rows(FIRST).await?;
        }
        self.expect(Serving, Staged).await?;
        for kind in UNTIL_ACTIVE {
            let task = self.task_without(SECOND, kind);
            self.refuse(&task, "the target was unreachable").await?;
            if kind != Activate {
                self.steps(FIRST, &[kind]).await?;
            }
        }
        let activate = self.task_without(FIRST, Activate);
        self.succeed(&activate).await?;
        let delete = self.task_without(SECOND, Delete);
        self.refuse(&delete, "the owner was unreachable").await?;
        self.expect(Fenced, Serving).await?;
        self.steps(FIRST, &[Delete]).await?;
        self.expect(Absent, Serving).await
    }

    fn task_without(&mut self, unreachable: usize, kind: TaskKind) -> Task {
        let (task, node) = (self.task(kind, FIRST), self.member(unreachable).node);
        with_member(&task, &node, |member| {
            member.address.clone_from(&self.unreachable.0)
        })
    }

    async fn recovery(&mut self) -> Result {
        self.steps(FIRST, &UNTIL_FENCED).await?;
        let activate = self.task(Activate, FIRST);
        let survey = self.survey(SECOND);
        self.succeed(&survey).await?;
        self.refuse_late(&[activate]).await?;
        let outdated = self.assign(Origin::Recovery, FIRST, true).await?;
        self.change_rows(FIRST).await?;
        self.expect(Serving, Staged).await?;

        self.steps(FIRST, &UNTIL_FENCED).await?;
        self.assign(Origin::Recovery, FIRST, false).await?;
        self.assign(Origin::Recovery, SECOND, true).await?;
        self.refuse_late(&[outdated]).await?;
        self.expect(Retained, Serving).await
    }
}

/// Returns `task` with another name for `node`, at the same address.
pub(super) fn as_stranger(task: &Task, node: &str) -> Task {
    with_member(task, node, |member| member.node = "stranger".to_owned())
}

/// Returns `task` with every mention of `node` changed.
fn with_member(task: &Task, node: &str, change: impl Fn(&mut Member)) -> Task {
    let mut task = task.clone();
    let mut new_name = String::new();
    let members = task
        .members
        .iter_mut()
        .chain(&mut task.source)
        .chain(&mut task.target);
    for member in members.filter(|member| member.node == node) {
        change(member);
        new_name.clone_from(&member.node);
    }
    let names = task
        .groups
        .iter_mut()
        .flat_map(|group| group.old.iter_mut().chain(&mut group.new));
    for name in names.filter(|name| *name == node) {
        name.clone_from(&new_name);
    }
    task
}
