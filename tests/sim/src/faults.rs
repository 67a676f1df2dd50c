//! Fault injection. The seed determines each fault's kind, start and duration.

use std::{collections::BTreeSet, fmt, time::Duration};

use crate::{clock::Skew, world::World};

/// A temporary fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A network partition between two hosts.
    Partition(String, String),
    /// A one-way partition that drops traffic from the first host to the second.
    OneWayPartition(String, String),
    /// A partition between one host and all others.
    Isolated(String),
    /// Messages between two hosts are held, and delivered together when the fault ends.
    Held(String, String),
    /// All of a host's links have high latency.
    HighLatency(String, Duration),
    /// Some messages between two hosts are lost, which breaks their connection.
    Lossy(String, String),
    /// The process is killed, and the OS closes its connections.
    Killed(String),
    /// A node is told to stop. It hands over its slots and exits, or is killed when the fault ends.
    Terminated(String),
    /// The machine loses power. Peers are not notified, and unsynced writes may be lost.
    PowerCut(String),
    /// The host's disk syncs are slow.
    SlowDisk(String, Duration),
    /// The machine is off long enough for its slots to fail over.
    LongOutage(String),
    /// The disk fails and the process exits. On a data node, this happens after the given number of disk
    /// operations, so usually in the middle of a commit.
    TornCommit(String, u32),
    /// One sync fails, and the process restarts without a reboot. The number selects the sectors that a node loses.
    FailedSync(String, u32),
    /// A server's disk is full, and the server restarts while it is still full.
    FullDisk(String),
    /// A node's disk has room only for deletes and metadata.
    FullNodeDisk(String),
    /// A server's wall clock jumps and drifts.
    Clock(String, Skew),
    /// A server is removed from the Raft voters.
    VotedOut(String),
    /// A watcher's machine disappears in mid-stream without closing its connection.
    Vanished(String),
    /// A node's calls to other nodes fail. Calls to it, and its control stream, work.
    NoOutbound(String),
    /// A node's commits hang for this long. Ending the fault earlier restarts the node.
    StalledDisk(String, Duration),
    /// A node is killed, and its directory is replaced by its backup.
    OldDirectory(String),
    /// A node's store refuses some writes, although its disk and its terms go on.
    FailedCommits(String),
    /// A node with a slow disk reaches no server until its safety window has expired, but keeps its slots.
    LapsedLease(String),
}

impl Fault {
    /// Every result of [`Self::kind`].
    pub const KINDS: [&str; 23] = [
        "partition",
        "one-way partition",
        "isolated",
        "held messages",
        "high latency",
        "lossy",
        "killed",
        "terminated",
        "power cut",
        "slow disk",
        "long outage",
        "torn commit",
        "failed sync",
        "full disk",
        "full disk of a node",
        "clock skew",
        "removed voter",
        "vanished watcher",
        "no outbound calls",
        "stalled disk",
        "restored backup",
        "failed commits",
        "lapsed lease",
    ];

    /// Returns the fault's kind, for statistics.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Partition(..) => "partition",
            Self::OneWayPartition(..) => "one-way partition",
            Self::Isolated(_) => "isolated",
            Self::Held(..) => "held messages",
            Self::HighLatency(..) => "high latency",
            Self::Lossy(..) => "lossy",
            Self::Killed(_) => "killed",
            Self::Terminated(_) => "terminated",
            Self::PowerCut(_) => "power cut",
            Self::SlowDisk(..) => "slow disk",
            Self::LongOutage(_) => "long outage",
            Self::TornCommit(..) => "torn commit",
            Self::FailedSync(..) => "failed sync",
            Self::FullDisk(_) => "full disk",
            Self::FullNodeDisk(_) => "full disk of a node",
            Self::Clock(..) => "clock skew",
            Self::VotedOut(_) => "removed voter",
            Self::Vanished(_) => "vanished watcher",
            Self::NoOutbound(_) => "no outbound calls",
            Self::StalledDisk(..) => "stalled disk",
            Self::OldDirectory(_) => "restored backup",
            Self::FailedCommits(_) => "failed commits",
            Self::LapsedLease(_) => "lapsed lease",
        }
    }

    /// Returns the affected hosts. The schedule gives a host only one fault at a time.
    #[must_use]
    pub fn hosts(&self) -> Vec<&str> {
        match self {
            Self::Partition(a, b)
            | Self::OneWayPartition(a, b)
            | Self::Held(a, b)
            | Self::Lossy(a, b) => {
                vec![a, b]
            }
            Self::Isolated(host)
            | Self::HighLatency(host, _)
            | Self::Killed(host)
            | Self::Terminated(host)
            | Self::PowerCut(host)
            | Self::LongOutage(host)
            | Self::SlowDisk(host, _)
            | Self::TornCommit(host, _)
            | Self::FailedSync(host, _)
            | Self::FullDisk(host)
            | Self::FullNodeDisk(host)
            | Self::Clock(host, _)
            | Self::VotedOut(host)
            | Self::NoOutbound(host)
            | Self::StalledDisk(host, _)
            | Self::OldDirectory(host)
            | Self::FailedCommits(host)
            | Self::LapsedLease(host)
            | Self::Vanished(host) => vec![host],
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind(), self.hosts().join(", "))?;
        match self {
            Self::HighLatency(_, time) | Self::SlowDisk(_, time) | Self::StalledDisk(_, time) => {
                write!(f, ", {time:?}")
            }
            Self::TornCommit(_, after) => write!(f, ", after {after} operations"),
            Self::Clock(_, skew) => {
                write!(f, ", by {} ms and {} %", skew.ahead_ms, skew.drift_percent)
            }
            Self::Partition(..)
            | Self::OneWayPartition(..)
            | Self::Isolated(_)
            | Self::Held(..)
            | Self::Lossy(..)
            | Self::Killed(_)
            | Self::Terminated(_)
            | Self::LongOutage(_)
            | Self::FailedSync(..)
            | Self::FullDisk(_)
            | Self::FullNodeDisk(_)
            | Self::VotedOut(_)
            | Self::Vanished(_)
            | Self::NoOutbound(_)
            | Self::OldDirectory(_)
            | Self::FailedCommits(_)
            | Self::LapsedLease(_)
            | Self::PowerCut(_) => Ok(()),
        }
    }
}

/// The maximum number of concurrent faults.
const MAX_CONCURRENT_FAULTS: usize = 3;
/// The mean interval between faults while data moves, and at other times.
const MEAN_FAULT_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(150), Duration::from_millis(1_500));
/// The same while a long fault begins.
const HURRIED_FAULT_INTERVAL: Duration = Duration::from_millis(600);
/// The range of fault durations.
const FAULT_DURATION_MS: std::ops::Range<u64> = 150..1_800;
/// Longer than the 10 s after which an unresponsive member is marked down and its slots fail over.
const LONG_OUTAGE_DURATION: Duration = Duration::from_millis(14_000);
/// The shortest safety window that a ring can have.
pub const SAFETY_WINDOW: Duration = Duration::from_secs(5);
/// Longer than that, and shorter than the down time.
const LAPSE_DURATION: Duration = Duration::from_millis(5_500);
/// One in this many seeds includes a [`Fault::LongOutage`].
const LONG_OUTAGE_ONE_IN: u64 = 6;

/// Generates one run's faults as the run proceeds. Most faults occur while data moves.
#[derive(Debug)]
pub struct Schedule {
    random: fastrand::Rng,
    running: Vec<(Duration, Fault)>,
    /// Whether a [`Fault::LongOutage`] is still to be injected.
    long_outage: bool,
    /// Whether a [`Fault::LapsedLease`] is still to be injected.
    pub lapses_lease: bool,
    /// The hosts that have a long fault, and so get no short one.
    pub spared: BTreeSet<String>,
    /// Whether faults may change the set of voters.
    pub changes_voters: bool,
    is_hurried: bool,
    /// The time until the next fault, as a multiple of the mean interval.
    budget: f64,
    /// Every injected fault, with its start time and whether data was moving.
    pub injected: Vec<(Duration, Fault, bool)>,
}

impl Schedule {
    /// Creates the schedule for a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            random: fastrand::Rng::with_seed(seed ^ 0xfa17),
            running: Vec::new(),
            long_outage: seed.is_multiple_of(LONG_OUTAGE_ONE_IN),
            lapses_lease: false,
            spared: BTreeSet::new(),
            changes_voters: true,
            is_hurried: false,
            budget: 1.0,
            injected: Vec::new(),
        }
    }

    /// Makes the next faults frequent and short, whether or not data moves.
    pub fn hurry(&mut self) {
        (self.is_hurried, self.budget) = (true, 0.0);
        (self.long_outage, self.lapses_lease, self.changes_voters) = (false, false, false);
    }

    /// Returns the number of faults that began while data was moving.
    #[must_use]
    pub fn inside(&self) -> usize {
        self.injected.iter().filter(|(_, _, moves)| *moves).count()
    }

    /// Whether a fault that must last its whole time is still active.
    #[must_use]
    pub fn waits(&self) -> bool {
        let is_long = |fault: &Fault| matches!(fault, Fault::LongOutage(_) | Fault::LapsedLease(_));
        self.running.iter().any(|(_, fault)| is_long(fault))
    }

    /// Starts and ends faults whose time has come. Call this after each simulation step.
    pub fn step(&mut self, world: &mut World<'_>, tick: Duration) {
        let now = world.sim.elapsed();
        let over = |(until, _): &(Duration, Fault)| *until <= now;
        while let Some(at) = self.running.iter().position(over) {
            let (_, fault) = self.running.remove(at);
            world.end(&fault, &mut self.random);
        }
        let node_to_wipe = world.shared.with(|state| state.node_to_wipe.take());
        if let Some(host) = node_to_wipe {
            world.wipe_and_restart(&host, &mut self.random);
        }
        let moves = world.progress().moves();
        // Each fault makes the next one rarer, because a transition needs quiet periods to progress.
        let between = if self.is_hurried {
            HURRIED_FAULT_INTERVAL
        } else if moves {
            MEAN_FAULT_INTERVAL
                .0
                .mul_f64(1.0 + self.injected.len() as f64 / 8.0)
        } else {
            MEAN_FAULT_INTERVAL.1
        };
        self.budget -= tick.as_secs_f64() / between.as_secs_f64();
        if self.budget > 0.0 || self.running.len() >= MAX_CONCURRENT_FAULTS {
            return;
        }
        self.budget = self.random.f64() * 2.0;
        if let Some(fault) = self.draw(world) {
            self.begin(world, fault);
        }
    }

    pub(crate) fn has_fault(&self, host: &str) -> bool {
        let mut busy = self.running.iter().flat_map(|(_, fault)| fault.hosts());
        busy.any(|other| other == host)
    }

    /// Crashes or isolates `host` now, unless it already has a fault.
    pub fn interrupt(&mut self, world: &mut World<'_>, host: String) {
        if !self.has_fault(&host) {
            let kinds = [
                Fault::Killed,
                Fault::PowerCut,
                Fault::Isolated,
                Fault::FullDisk,
            ];
            let fault = kinds[self.random.usize(..kinds.len())](host);
            self.begin(world, fault);
        }
    }

    pub(crate) fn begin(&mut self, world: &mut World<'_>, fault: Fault) {
        let (now, moves) = (world.sim.elapsed(), world.progress().moves());
        let lasts = match fault {
            Fault::LongOutage(_) => LONG_OUTAGE_DURATION,
            Fault::LapsedLease(_) => LAPSE_DURATION,
            _ => Duration::from_millis(self.random.u64(FAULT_DURATION_MS)),
        };
        world.say(&format!("FAULT {fault} for {lasts:?}"));
        world.begin(&fault, &mut self.random);
        self.injected.push((now, fault.clone(), moves));
        self.running.push((now + lasts, fault));
    }

    fn draw(&mut self, world: &World<'_>) -> Option<Fault> {
        let busy: BTreeSet<&str> = self
            .running
            .iter()
            .flat_map(|(_, fault)| fault.hosts())
            .chain(self.spared.iter().map(String::as_str))
            .collect();
        let free = |hosts: Vec<String>| -> Vec<String> {
            hosts
                .into_iter()
                .filter(|host| !busy.contains(&**host))
                .collect()
        };
        let servers = free(world.server_hosts());
        let nodes = free(world.node_hosts());
        let random = &mut self.random;
        let mut one = |hosts: &[String]| hosts.get(random.usize(..hosts.len().max(1))).cloned();
        // Favor the leader, because it does the most work.
        let leader = world.leader().filter(|host| servers.contains(host));
        let server = one(&servers);
        let node = one(&nodes);
        let other = one(&nodes);
        let server = if random.bool() {
            leader.or(server)
        } else {
            server
        };
        let host = if random.u8(..3) == 0 {
            server.clone()
        } else {
            node.clone()
        }?;
        let free_server = server.clone();
        let pair = match (random.u8(..3), server, node.clone(), other) {
            (0, _, Some(a), Some(b)) if a != b => (a, b),
            (1, Some(a), Some(b), _) => (b, a),
            (_, Some(a), Some(b), _) => (a, b),
            (_, _, Some(a), Some(b)) if a != b => (a, b),
            _ => return None,
        };
        if std::mem::take(&mut self.long_outage) {
            return Some(Fault::LongOutage(node?));
        }
        if std::mem::take(&mut self.lapses_lease) {
            // The first three nodes are initial members, so they own slots.
            return Some(Fault::LapsedLease(nodes.first()?.clone()));
        }
        let ms = Duration::from_millis;
        // Remove only one voter at a time, so that the others keep a quorum.
        let voted_out = |(_, fault): &(Duration, Fault)| matches!(fault, Fault::VotedOut(_));
        let is_one_out = self.running.iter().any(voted_out);
        let some_server = free_server.filter(|_| random.u8(..5) == 0);
        if let Some(server) = some_server {
            return Some(match random.u8(..4) {
                0 => Fault::FullDisk(server),
                1 => {
                    let step = [3_000, 90_000_000][random.usize(..2)];
                    Fault::Clock(
                        server,
                        Skew {
                            ahead_ms: if random.bool() { step } else { -step },
                            drift_percent: random.i64(-50..=50),
                            since_ms: world.true_ms(),
                        },
                    )
                }
                2 if self.changes_voters && world.servers.len() > 3 && !is_one_out => {
                    Fault::VotedOut(server)
                }
                _ => Fault::Vanished(free(world.readers.clone()).first()?.clone()),
            });
        }
        Some(match random.u8(..24) {
            0..=1 => Fault::Partition(pair.0, pair.1),
            2..=4 => Fault::OneWayPartition(pair.0, pair.1),
            5..=6 => Fault::Isolated(host),
            7..=8 => Fault::Held(pair.0, pair.1),
            9 => Fault::HighLatency(host, ms(random.u64(20..150))),
            10 => Fault::Lossy(pair.0, pair.1),
            11..=12 => Fault::Killed(host),
            13..=15 => Fault::PowerCut(host),
            16 => Fault::SlowDisk(host, ms(random.u64(20..300))),
            17 => Fault::FullNodeDisk(node?),
            18..=19 => Fault::Terminated(node?),
            20 => Fault::FailedSync(host, random.u32(..)),
            21..=22 => Fault::FailedCommits(node?),
            _ => Fault::TornCommit(host, random.u32(1..40)),
        })
    }

    /// Ends the faults of the hosts for which `is_chosen` holds.
    pub fn end_faults(&mut self, world: &mut World<'_>, is_chosen: impl Fn(&str) -> bool) {
        let is_ending =
            |(_, fault): &mut (Duration, Fault)| fault.hosts().into_iter().any(&is_chosen);
        for (_, fault) in self.running.extract_if(.., is_ending) {
            world.end(&fault, &mut self.random);
        }
    }

    /// Ends all faults and restarts every stopped process.
    pub fn heal(&mut self, world: &mut World<'_>) {
        self.end_faults(world, |_| true);
        world.revive(&mut self.random);
        world.say("HEALED");
    }
}
