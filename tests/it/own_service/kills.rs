//! Kills the leader, the mover and each node of a move, while a task is claimed.

use std::time::Duration;

use annulus_client::v1::{self, MoveStatus, finish_task_request::TaskResult};
use annulus_tests::cluster::CHANGE_TIMEOUT;
use tokio::time::{sleep, timeout};

use super::{
    load::Load,
    rig::{RING, Rig},
};

const TASKS: [&str; 7] = [
    "copy", "catch_up", "fence", "unfence", "activate", "cancel", "delete",
];

#[derive(Clone, Copy, Debug)]
enum Victim {
    Leader,
    Mover,
    Source,
    /// In a deletion, the owner of the slots.
    Target,
}

/// Keeps slots moving, by joining new nodes and draining old ones.
struct Churn {
    rig: Rig,
    newest: usize,
    /// The last change.
    change: u64,
}

impl Churn {
    async fn start_next_change(&mut self) {
        let client = self.rig.cluster.client(RING).await;
        let snapshot = client.snapshot().expect("a ready client");
        let active = snapshot
            .members()
            .iter()
            .filter(|member| member.state.as_str() == "active");
        let mut names: Vec<String> = active.map(|member| member.node_id.to_string()).collect();
        self.change = if names.len() > 3 {
            names.retain(|name| name != super::rig::CUT_OFF);
            self.rig.cluster.change("drain", RING, &names[0]).await
        } else {
            self.newest += 1;
            let name = format!("n{}", self.newest);
            self.rig.add_node(&name).await;
            self.rig.cluster.change("join", RING, &name).await
        };
    }

    async fn claimed(&self, task: &str) -> Option<MoveStatus> {
        let mut moves = self.rig.moves().await.into_iter();
        moves.find(|status| {
            status.task == task && status.state == "claimed" && status.origin == "transition"
        })
    }

    /// Pauses the mover while it has a claim on `task`.
    async fn pause_mover_in(&mut self, task: &str) -> MoveStatus {
        for poll in 0.. {
            if self.claimed(task).await.is_some() {
                self.rig.mover.pause();
                if let Some(status) = self.claimed(task).await {
                    return status;
                }
                self.rig.mover.resume();
            } else if poll % 20 == 0 && self.rig.is_settled().await {
                self.start_next_change().await;
            }
            sleep(Duration::from_millis(1)).await;
        }
        unreachable!("the polls never run out")
    }

    /// `unfence` and `cancel` are too short to be seen, so their source is paused until the mover has claimed them.
    async fn pause_mover_in_undo(&mut self, task: &str) -> MoveStatus {
        loop {
            // The moves that follow an abort belong to no change that could be aborted.
            if task == "cancel" {
                self.rig.settle().await;
            }
            let undone = self.pause_mover_in("fence").await;
            let source = &self.rig.nodes[&undone.source].process;
            source.pause();
            let failure = v1::FinishTaskRequest {
                ring: RING.to_owned(),
                token: undone.token,
                result: TaskResult::Failed.into(),
                ..Default::default()
            };
            // The mover may have reported the fence just before it was paused.
            let mut is_undone = self.rig.admin.finish_task(failure).await.is_ok();
            if is_undone && task == "cancel" {
                let abort = [
                    "change",
                    "abort",
                    RING,
                    &self.change.to_string(),
                    "--detach",
                ]
                .map(str::to_owned);
                is_undone = self
                    .rig
                    .cluster
                    .annulus(&abort.each_ref().map(String::as_str))
                    .await
                    .code
                    == 0;
            }
            self.rig.mover.resume();
            if !is_undone {
                source.resume();
                continue;
            }
            loop {
                let moves = self.rig.moves().await;
                match moves.into_iter().find(|status| status.id == undone.id) {
                    Some(status) if status.task == task && status.state == "claimed" => {
                        self.rig.mover.pause();
                        source.resume();
                        return status;
                    }
                    Some(status) if status.task == task => sleep(Duration::from_millis(5)).await,
                    _ => break,
                }
            }
            source.resume();
        }
    }

    async fn kill(&mut self, task: &str, victim: Victim) {
        let status = match task {
            "unfence" | "cancel" => self.pause_mover_in_undo(task).await,
            _ => self.pause_mover_in(task).await,
        };
        let rig = &mut self.rig;
        match victim {
            Victim::Leader => {
                let leader = rig.cluster.leader().await;
                rig.cluster.servers[leader].kill().await;
                rig.mover.resume();
                rig.cluster.servers[leader].start();
                rig.cluster.leader().await;
            }
            Victim::Mover => {
                rig.mover.kill().await;
                rig.mover.start();
            }
            Victim::Source | Victim::Target => {
                let name = match victim {
                    Victim::Source => status.source.clone(),
                    _ if task == "delete" => owner(rig, &status).await,
                    _ => status.target.clone(),
                };
                rig.restart(&name, || {}).await;
                rig.mover.resume();
            }
        }
        // The next kill must meet another claim.
        while rig
            .moves()
            .await
            .iter()
            .any(|other| other.token == status.token)
        {
            sleep(Duration::from_millis(25)).await;
        }
    }
}

async fn owner(rig: &Rig, status: &MoveStatus) -> String {
    let client = rig.cluster.client(RING).await;
    let key = client
        .slot_key(status.slots[0].first)
        .expect("a slot of the ring");
    let route = client.lookup(key.as_bytes()).expect("a route");
    route.owner().node_id.to_string()
}

async fn count_through(kills: impl IntoIterator<Item = (&'static str, Victim)>) {
    let rig = Rig::start("--slot-bits 6 --grace 1s").await;
    let load = Load::start(&rig, |_| true).await;
    let mut churn = Churn {
        rig,
        newest: 3,
        change: 0,
    };
    for (task, victim) in kills {
        if timeout(CHANGE_TIMEOUT, churn.kill(task, victim))
            .await
            .is_err()
        {
            panic!("{victim:?} in {task}: {:?}", churn.rig.moves().await);
        }
    }
    churn.rig.settle().await;
    load.finish(&churn.rig).await;
    churn.rig.cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs a cluster under load"]
async fn counters_stay_exact_when_each_kind_of_process_is_killed_around_a_switch() {
    count_through([
        ("catch_up", Victim::Target),
        ("fence", Victim::Source),
        ("activate", Victim::Leader),
        ("fence", Victim::Mover),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long(external)"]
async fn counters_stay_exact_when_each_process_is_killed_in_each_task() {
    let victims = [
        Victim::Source,
        Victim::Target,
        Victim::Leader,
        Victim::Mover,
    ];
    count_through(
        TASKS
            .into_iter()
            .flat_map(|task| victims.map(|victim| (task, victim))),
    )
    .await;
}
