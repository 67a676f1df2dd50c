//! Every epoch of a ring as clients saw it, and what each epoch meant for a range.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_client::{Client, EpochRef};
use annulus_ring::{Epoch, Slot, Snapshot, Step, Strategy, TransitionId};
use tokio::task::JoinHandle;

use crate::{
    cluster::{CHANGE, Cluster},
    history::{self, Shelf},
    judge::{Observation, Recorder, Shown, Stamp, insist},
    layout::check_settled,
    wait::until,
};

/// Several watchers of one ring, each a client of its own.
#[derive(Debug)]
pub struct Timeline {
    ring: String,
    watchers: Vec<Watcher>,
    seen: Recorder,
}

#[derive(Debug)]
struct Watcher {
    client: Client,
    task: JoinHandle<()>,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Timeline {
    /// Watches from now on.
    pub async fn watch(cluster: &Cluster, ring: &str, watchers: usize) -> Self {
        let mut timeline = Self {
            ring: ring.to_owned(),
            watchers: Vec::new(),
            seen: Recorder::default(),
        };
        for number in 1..=watchers {
            let client = cluster.client(ring).await;
            let mut epochs = client.epochs();
            let seen = timeline.seen.clone();
            let task = tokio::spawn(async move {
                loop {
                    if let Some(held) = *epochs.borrow_and_update() {
                        seen.note(Observation::Shown(Shown {
                            observer: format!("watcher {number}"),
                            at: seen.now(),
                            stamp: stamp(held),
                            previous: None,
                        }));
                    }
                    if epochs.changed().await.is_err() {
                        return;
                    }
                }
            });
            timeline.watchers.push(Watcher { client, task });
        }
        timeline
    }

    /// One of the clients.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.watchers[0].client
    }

    /// The newest snapshot that the first watcher holds: it may be behind what servers have answered
    /// already, for which there is [`Timeline::newest`].
    ///
    /// # Panics
    /// If it holds none, which [`Timeline::watch`] waited for.
    #[must_use]
    pub fn snapshot(&self) -> Arc<Snapshot> {
        let lookup = self.client().current().expect("it was waited for");
        Arc::clone(lookup.snapshot())
    }

    /// A snapshot no older than what servers answer now: with the end of a change that is `done`.
    pub async fn newest(&self, cluster: &Cluster) -> Arc<Snapshot> {
        let answered = cluster.epoch(&self.ring).await;
        let arrived = |snapshot: &Snapshot| snapshot.epoch.0 >= answered;
        self.until(CHANGE, &format!("epoch {answered}"), arrived)
            .await
    }

    /// Waits until every slot has the owner and replica set that `layout` prescribes.
    pub async fn settled(&self, cluster: &Cluster, layout: Strategy) -> Arc<Snapshot> {
        self.newest(cluster).await;
        until(CHANGE, "the table to settle", || async {
            let snapshot = self.snapshot();
            check_settled(&snapshot, layout).map(|()| snapshot)
        })
        .await
    }

    /// Waits for a snapshot for which `wanted` holds.
    pub async fn until(
        &self,
        limit: Duration,
        what: &str,
        wanted: impl Fn(&Snapshot) -> bool,
    ) -> Arc<Snapshot> {
        until(limit, what, || async {
            let snapshot = self.snapshot();
            if wanted(&snapshot) {
                Ok(snapshot)
            } else {
                Err(describe(&snapshot))
            }
        })
        .await
    }

    /// Waits until the running transition is at this step, and looks at once: a step may be short.
    ///
    /// # Panics
    /// If a later step is seen first, or none in time.
    pub async fn at_step(&self, limit: Duration, step: Step) -> Arc<Snapshot> {
        let mut epochs = self.client().epochs();
        let reached = async {
            loop {
                epochs.borrow_and_update();
                let snapshot = self.snapshot();
                match snapshot.transition.as_ref().map(|running| running.step) {
                    Some(at) if at == step => return snapshot,
                    Some(at) => assert!(at < step, "step {step} was over before it was seen"),
                    None => {}
                }
                epochs.changed().await.expect("the client is held");
            }
        };
        match tokio::time::timeout(limit, reached).await {
            Ok(snapshot) => snapshot,
            Err(_) => panic!(
                "no step {step} in {limit:?}; {}",
                describe(&self.snapshot())
            ),
        }
    }

    /// Where it notes what it sees, for others who see the same ring.
    #[must_use]
    pub fn seen(&self) -> &Recorder {
        &self.seen
    }

    /// Notes what servers keep, so that what watchers were shown is looked for there.
    pub async fn compare_with(&self, endpoints: &[String], ring: &str) {
        history::note_kept(endpoints, ring, &self.seen).await;
    }

    /// Judges what the watchers saw; gives how many epochs that were in sum.
    ///
    /// # Panics
    /// If a promise is broken: WATCH-MONOTONE, EPOCH-UNIQUE, and what servers keep, if that is known.
    pub fn rose(&self) -> usize {
        let seen = self.seen.so_far();
        for watcher in &self.watchers {
            assert_eq!(watcher.client.status().fork, None, "FORK");
        }
        insist("epochs", &seen).judged("WATCH-MONOTONE")
    }
}

/// An epoch as the judge knows it.
pub(crate) fn stamp(held: EpochRef) -> Stamp {
    Stamp {
        generation: held.generation,
        epoch: held.epoch,
        checksum: held.checksum,
    }
}

fn describe(snapshot: &Snapshot) -> String {
    let step = snapshot
        .transition
        .as_ref()
        .map(|it| it.step.as_str())
        .unwrap_or("no transition");
    format!("epoch {}, {step}", snapshot.epoch)
}

/// What each epoch meant, from the snapshots that a server keeps.
#[derive(Debug)]
pub struct Meaning {
    snapshots: BTreeMap<Epoch, Arc<Snapshot>>,
}

/// Where a moving range stood in an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stage {
    /// In which transition.
    pub transition: TransitionId,
    /// 1 to 7; 8 = it has ended.
    pub step: u8,
}

impl Meaning {
    /// Reads all kept epochs of one server.
    pub async fn read(endpoint: &str, ring: &str) -> Self {
        let all = Shelf::at(endpoint, ring).all().await;
        Self {
            snapshots: all
                .into_iter()
                .map(|snapshot| (snapshot.epoch, snapshot))
                .collect(),
        }
    }

    /// All snapshots, oldest first.
    pub fn snapshots(&self) -> impl Iterator<Item = &Arc<Snapshot>> {
        self.snapshots.values()
    }

    /// The snapshot of an epoch.
    ///
    /// # Panics
    /// If it is not kept.
    #[must_use]
    pub fn at(&self, epoch: Epoch) -> &Arc<Snapshot> {
        self.snapshots
            .get(&epoch)
            .unwrap_or_else(|| panic!("epoch {epoch} is not kept"))
    }

    /// Where `slot` stood at `epoch`: in the running transition if that moves it, else behind the
    /// last one that did.
    #[must_use]
    pub fn stage(&self, epoch: Epoch, slot: Slot) -> Option<Stage> {
        let running = |snapshot: &Snapshot| {
            let transition = snapshot.transition.as_ref()?;
            let moves = moves(snapshot, slot);
            moves.then_some(Stage {
                transition: transition.id,
                step: transition.step.number(),
            })
        };
        if let Some(stage) = running(self.at(epoch)) {
            return Some(stage);
        }
        let before = self.snapshots.range(..epoch).rev();
        let last = before
            .map(|(_, snapshot)| running(snapshot))
            .find_map(|stage| stage)?;
        (last.step == Step::Switched.number()).then_some(Stage { step: 8, ..last })
    }
}

/// Whether the running transition gives this slot to somebody new.
#[must_use]
pub fn moves(snapshot: &Snapshot, slot: Slot) -> bool {
    snapshot.sets(slot).gainers().next().is_some()
}
