//! The demo scenario: a join, during which the leader is killed, and then a drain.

use crate::output::views::ChangeState;
use std::time::{Duration, Instant};

use annulus_kv::load::Running;
use annulus_proto::v1::{self, MutationResponse};
use annulus_ring::RingName;

use super::{
    cluster::{Cluster, node_name},
    display::{Display, Frame},
    plan::{self, Plan},
};
use crate::{
    admin::ring_view,
    exit::{Failure, Result},
    output::{
        hints,
        views::{RingView, nodes_by_state},
    },
};

/// The timeout of one change, generous enough for a busy machine.
const CHANGE_LIMIT: Duration = Duration::from_secs(180);
/// How long the killed leader stays down.
const DOWN_FOR: Duration = Duration::from_secs(1);
/// How often the ring's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The scenario's measurements, for the summary.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    /// The join, if it completed.
    pub join: Option<ChangeFigures>,
    /// The drain, if it completed.
    pub drain: Option<ChangeFigures>,
    /// The leader kill, if it happened.
    pub kill: Option<Kill>,
    /// Newest epoch seen.
    pub epoch: u64,
}

/// Measurements of one change.
#[derive(Clone, Debug)]
pub struct ChangeFigures {
    /// The node that joined or was drained.
    pub node: String,
    /// Time from the change's acceptance to its completion.
    pub took: Duration,
    /// Slots whose replica set changed.
    pub ranges: u32,
    /// Copies made.
    pub copies: u32,
}

/// Measurements of the leader kill.
#[derive(Clone, Debug)]
pub struct Kill {
    /// The killed server's ID.
    pub server: u64,
    /// Copies completed at the time of the kill, and their total.
    pub copied: (u32, u32),
    /// Time until another server became leader.
    pub leaderless: Duration,
}

/// Runs the scenario under `load`. Returns the measurements, and whether both changes completed.
pub async fn run(
    cluster: &mut Cluster,
    load: &Running,
    plan: &Plan,
    display: &mut Display,
) -> (Figures, Result) {
    let mut scenario = Scenario {
        name: plan::RING.parse().expect("a plain word is a name"),
        cluster,
        display,
        load,
        rate: Rate::new(),
        figures: Figures::default(),
    };
    let ended = scenario.run(plan).await;
    (scenario.figures, ended)
}

struct Scenario<'a> {
    name: RingName,
    cluster: &'a mut Cluster,
    display: &'a mut Display,
    load: &'a Running,
    rate: Rate,
    figures: Figures,
}

/// Whether the leader is killed during a change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leader {
    Lives,
    IsKilledWhileCopying,
}

impl Scenario<'_> {
    async fn run(&mut self, plan: &Plan) -> Result {
        let ring = self.name.clone();
        self.steady_load(plan.steady_load).await?;

        let joiner = node_name(plan::JOINER);
        self.display.say(format!(
            "joining {joiner}, a seventh node, in {}",
            plan::zone(plan::JOINER)
        ));
        self.cluster.start_node(plan::JOINER)?;
        let start = Instant::now();
        let request = v1::JoinNodeRequest {
            ring: ring.to_string(),
            node: joiner.clone(),
            ..Default::default()
        };
        let accepted = loop {
            // The join is rejected until the node has registered.
            match self.cluster.admin.join_node(request.clone()).await {
                Ok(accepted) => break accepted,
                Err(failure) if start.elapsed() > CHANGE_LIMIT => return Err(failure.into()),
                Err(_) => self.poll().await?,
            };
        };
        let join = self
            .follow(accepted, "join", &joiner, Leader::IsKilledWhileCopying)
            .await?;
        self.figures.join = Some(join);
        self.steady_load(plan.steady_load).await?;

        let leaver = node_name(plan::LEAVER);
        self.display.say(format!("draining {leaver}"));
        let request = v1::DrainNodeRequest {
            ring: ring.to_string(),
            node: leaver.clone(),
            ..Default::default()
        };
        let accepted = self.cluster.admin.drain_node(request).await?;
        let drain = self
            .follow(accepted, "drain", &leaver, Leader::Lives)
            .await?;
        self.figures.drain = Some(drain);
        self.until_gone(&leaver).await?;
        self.cluster.stop_node(plan::LEAVER).await;
        self.display
            .say(format!("{leaver} was removed and its process stopped"));
        self.steady_load(plan.steady_load).await
    }

    /// Keeps updating the display while the load runs for `how_long`.
    async fn steady_load(&mut self, how_long: Duration) -> Result {
        let start = Instant::now();
        while start.elapsed() < how_long {
            self.poll().await?;
        }
        Ok(())
    }

    /// Sleeps briefly and updates the display. A failed status call is expected while the leader is down.
    async fn poll(&mut self) -> Result<()> {
        self.ring().await.map(drop)
    }

    async fn ring(&mut self) -> Result<Option<RingView>> {
        tokio::time::sleep(POLL_INTERVAL).await;
        self.cluster.check()?;
        let ring = ring_view(&self.cluster.admin, &self.name).await.ok();
        let counts = self.load.counts();
        let mut frame = Frame {
            ops_per_s: self.rate.per_second(counts.reads + counts.acknowledged()),
            lost: counts.lost,
            wrong: counts.wrong_reads,
            epoch: self.figures.epoch,
            nodes: "leader unreachable".to_owned(),
            ..Frame::default()
        };
        if let Some(ring) = &ring {
            self.figures.epoch = self.figures.epoch.max(ring.epoch.0);
            frame.epoch = ring.epoch.0;
            frame.nodes = nodes_by_state(&ring.nodes);
            if let Some(transition) = &ring.transition {
                frame.step = format!("step {} {}", transition.step, transition.step_name);
                frame.copied = (transition.copied.into(), transition.copies.into());
                frame.verified = transition.verified.into();
            }
        }
        self.display.show(frame);
        Ok(ring)
    }

    async fn follow(
        &mut self,
        accepted: MutationResponse,
        kind: &str,
        node: &str,
        leader: Leader,
    ) -> Result<ChangeFigures> {
        hints::notes(&accepted, &self.name)
            .iter()
            .for_each(|note| self.display.say(format!("note: {note}")));
        let start = Instant::now();
        let mut seen = ChangeFigures {
            node: node.to_owned(),
            took: Duration::ZERO,
            ranges: 0,
            copies: 0,
        };
        let mut waits_for = String::from("a response from the leader");
        loop {
            if start.elapsed() > CHANGE_LIMIT {
                return Err(Failure::failed(
                    format!(
                        "{kind} of {node} is not done after {CHANGE_LIMIT:?}; waiting for {waits_for}"
                    ),
                    "read the logs",
                ));
            }
            let Some(ring) = self.ring().await? else {
                continue;
            };
            if let Some(transition) = &ring.transition {
                seen.ranges = seen.ranges.max(transition.changed_ranges);
                seen.copies = seen.copies.max(transition.copies);
                waits_for = transition.waiting_for.join("; ");
                let middle = transition.step == 3
                    && transition.copied * 5 >= transition.copies
                    && transition.copied < transition.copies;
                if leader == Leader::IsKilledWhileCopying && middle && self.figures.kill.is_none() {
                    self.kill_leader((transition.copied, transition.copies))
                        .await?;
                    continue;
                }
            }
            let problem = match ring.change(accepted.change_id) {
                Some(change) if change.is_open() => continue,
                Some(change) if change.state == ChangeState::Done => break,
                Some(change) => format!("ended as {}: {}", change.state, change.reason),
                None => "is no longer listed".to_owned(),
            };
            let message = format!("{kind} of {node} {problem}");
            return Err(Failure::failed(message, "read the logs"));
        }
        if leader == Leader::IsKilledWhileCopying && self.figures.kill.is_none() {
            return Err(Failure::failed(
                format!(
                    "{kind} of {node} was done before the leader could be killed while copying"
                ),
                "use more keys with --keys or --key-count",
            ));
        }
        seen.took = start.elapsed();
        self.display.say(format!(
            "{kind} of {node} is done in {:.1} s: {} slots have a new replica set, {} copies",
            seen.took.as_secs_f64(),
            seen.ranges,
            seen.copies
        ));
        Ok(seen)
    }

    /// Kills the leader, waits for a new one, and restarts the killed server.
    async fn kill_leader(&mut self, copied: (u32, u32)) -> Result {
        let Some(server) = self.cluster.leader().await else {
            return Ok(()); // There is no leader right now. The next poll retries.
        };
        self.cluster.kill_server(server).await?;
        let start = Instant::now();
        let (done, all) = copied;
        self.display.say(format!(
            "killed the leader, server {server}, at {done}/{all} copies"
        ));
        let leaderless = loop {
            if start.elapsed() > CHANGE_LIMIT {
                return Err(Failure::failed(
                    format!("no leader {CHANGE_LIMIT:?} after server {server} was killed"),
                    "read the logs of the servers",
                ));
            }
            match self.cluster.leader().await {
                Some(id) if id != server => {
                    self.display.say(format!("server {id} is the new leader"));
                    break start.elapsed();
                }
                _ => self.poll().await?,
            }
        };
        while start.elapsed() < DOWN_FOR {
            self.poll().await?;
        }
        self.cluster.start_server(server)?;
        self.display.say(format!("restarted server {server}"));
        self.figures.kill = Some(Kill {
            server,
            copied,
            leaderless,
        });
        Ok(())
    }

    /// Waits until a drained node is no longer a member.
    async fn until_gone(&mut self, node: &str) -> Result {
        let start = Instant::now();
        loop {
            let ring = self.ring().await?;
            let member = ring.as_ref().is_none_or(|ring| {
                ring.nodes
                    .iter()
                    .any(|known| known.node == node && known.member)
            });
            if !member {
                return Ok(());
            }
            if start.elapsed() > CHANGE_LIMIT {
                return Err(Failure::failed(
                    format!("{node} is still a member {CHANGE_LIMIT:?} after its drain"),
                    "read the logs: its retained replicas have not been deleted",
                ));
            }
        }
    }
}

/// Measures operations per second over roughly the last second.
struct Rate {
    since: Instant,
    count: u64,
    last: u64,
}

impl Rate {
    fn new() -> Self {
        Self {
            since: Instant::now(),
            count: 0,
            last: 0,
        }
    }

    fn per_second(&mut self, count: u64) -> u64 {
        let elapsed = self.since.elapsed();
        if elapsed >= Duration::from_millis(900) {
            self.last = ((count - self.count) as f64 / elapsed.as_secs_f64()) as u64;
            (self.since, self.count) = (Instant::now(), count);
        }
        self.last
    }
}
