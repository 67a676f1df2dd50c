//! What goes wrong, when, and how it ends: all drawn from the seed.

use std::{collections::BTreeSet, fmt, time::Duration};

use crate::{clock::Wrong, world::World};

/// One thing that goes wrong for a while.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Nothing passes between two hosts.
    Cut(String, String),
    /// Nothing passes from the first to the second.
    OneWay(String, String),
    /// Nothing passes between a host and all others.
    Alone(String),
    /// What is sent waits, and comes all at once in the end.
    Held(String, String),
    /// Everything from and to a host takes long.
    Far(String, Duration),
    /// One message in a few is lost, and with it the connection.
    Lossy(String, String),
    /// The process is killed; its peers are told by the system.
    Killed(String),
    /// The machine loses power: nobody is told, and what was not synced may be gone.
    PowerCut(String),
    /// Syncs take long.
    SlowDisk(String, Duration),
    /// The machine is off for so long that its ranges get other owners.
    Away(String),
    /// The disk fails, of a data node in the middle of a commit, and the process ends of it.
    TornCommit(String, u32),
    /// A server's disk is full; it is started again while that lasts.
    FullDisk(String),
    /// A server's wall clock is stepped, and runs at another pace.
    Clock(String, Wrong),
    /// A server is voted out of the control plane.
    VotedOut(String),
    /// A reader's machine goes without a word, in the middle of a stream.
    Vanished(String),
    /// A node's calls to other nodes fail. Calls to it, and its control stream, work.
    NoOutbound(String),
    /// A node's commits hang for this long. Ending the fault earlier restarts the node.
    StalledDisk(String, Duration),
    /// A node is killed, and its directory is replaced by its backup.
    OldDirectory(String),
}

impl Fault {
    /// Every result of [`Self::kind`].
    pub const KINDS: [&str; 18] = [
        "cut",
        "one-way cut",
        "isolated",
        "held",
        "far",
        "lossy",
        "killed",
        "power cut",
        "slow disk",
        "away",
        "torn commit",
        "full disk",
        "wrong clock",
        "voted out",
        "vanished reader",
        "no outbound calls",
        "stalled disk",
        "restored backup",
    ];

    /// Its kind, for counting.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Cut(..) => "cut",
            Self::OneWay(..) => "one-way cut",
            Self::Alone(_) => "isolated",
            Self::Held(..) => "held",
            Self::Far(..) => "far",
            Self::Lossy(..) => "lossy",
            Self::Killed(_) => "killed",
            Self::PowerCut(_) => "power cut",
            Self::SlowDisk(..) => "slow disk",
            Self::Away(_) => "away",
            Self::TornCommit(..) => "torn commit",
            Self::FullDisk(_) => "full disk",
            Self::Clock(..) => "wrong clock",
            Self::VotedOut(_) => "voted out",
            Self::Vanished(_) => "vanished reader",
            Self::NoOutbound(_) => "no outbound calls",
            Self::StalledDisk(..) => "stalled disk",
            Self::OldDirectory(_) => "restored backup",
        }
    }

    /// Hosts that it is about: no second fault is laid on the same.
    #[must_use]
    pub fn hosts(&self) -> Vec<&str> {
        match self {
            Self::Cut(a, b) | Self::OneWay(a, b) | Self::Held(a, b) | Self::Lossy(a, b) => {
                vec![a, b]
            }
            Self::Alone(host)
            | Self::Far(host, _)
            | Self::Killed(host)
            | Self::PowerCut(host)
            | Self::Away(host)
            | Self::SlowDisk(host, _)
            | Self::TornCommit(host, _)
            | Self::FullDisk(host)
            | Self::Clock(host, _)
            | Self::VotedOut(host)
            | Self::NoOutbound(host)
            | Self::StalledDisk(host, _)
            | Self::OldDirectory(host)
            | Self::Vanished(host) => vec![host],
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind(), self.hosts().join(", "))?;
        match self {
            Self::Far(_, time) | Self::SlowDisk(_, time) | Self::StalledDisk(_, time) => {
                write!(f, ", {time:?}")
            }
            Self::TornCommit(_, after) => write!(f, ", after {after} operations"),
            Self::Clock(_, wrong) => {
                write!(f, ", by {} ms and {} %", wrong.ahead_ms, wrong.gains)
            }
            Self::Cut(..)
            | Self::OneWay(..)
            | Self::Alone(_)
            | Self::Held(..)
            | Self::Lossy(..)
            | Self::Killed(_)
            | Self::Away(_)
            | Self::FullDisk(_)
            | Self::VotedOut(_)
            | Self::Vanished(_)
            | Self::NoOutbound(_)
            | Self::OldDirectory(_)
            | Self::PowerCut(_) => Ok(()),
        }
    }
}

/// Faults at once, at most.
const AT_ONCE: usize = 3;
/// Between two faults, on average: while data moves, and otherwise.
const BETWEEN: (Duration, Duration) = (Duration::from_millis(150), Duration::from_millis(1_500));
/// How long one lasts.
const LASTS_MS: std::ops::Range<u64> = 150..1_800;
/// Members that are silent for 10 s are taken for down; then their ranges are handed over.
const AWAY: Duration = Duration::from_millis(14_000);
/// One seed in so many has somebody who is away.
const AWAY_ONE_IN: u64 = 6;

/// The schedule of one run, made as it goes: most faults come while data moves.
#[derive(Debug)]
pub struct Schedule {
    random: fastrand::Rng,
    running: Vec<(Duration, Fault)>,
    /// Somebody is to be away.
    away: bool,
    /// Whether faults may change the set of voters.
    pub changes_voters: bool,
    /// In how much moving or quiet time the next one comes.
    budget: f64,
    /// All that came, with when, and whether data moved.
    pub came: Vec<(Duration, Fault, bool)>,
}

impl Schedule {
    /// The one of this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            random: fastrand::Rng::with_seed(seed ^ 0xfa17),
            running: Vec::new(),
            away: seed.is_multiple_of(AWAY_ONE_IN),
            changes_voters: true,
            budget: 1.0,
            came: Vec::new(),
        }
    }

    /// Faults that came while data moved.
    #[must_use]
    pub fn inside(&self) -> usize {
        self.came.iter().filter(|(_, _, moves)| *moves).count()
    }

    /// Somebody is still away.
    #[must_use]
    pub fn waits(&self) -> bool {
        let away = |(_, fault): &(Duration, Fault)| matches!(fault, Fault::Away(_));
        self.running.iter().any(away)
    }

    /// Called after each step of the simulation.
    pub fn step(&mut self, world: &mut World<'_>, tick: Duration) {
        let now = world.sim.elapsed();
        let over = |(until, _): &(Duration, Fault)| *until <= now;
        while let Some(at) = self.running.iter().position(over) {
            let (_, fault) = self.running.remove(at);
            world.end(&fault, &mut self.random);
        }
        let renew = world.desk.with(|notes| notes.renew.take());
        if let Some(host) = renew {
            world.renew(&host, &mut self.random);
        }
        let moves = world.place().moves();
        // Rarer with each: a transition needs some quiet to get anywhere.
        let between = if moves {
            BETWEEN.0.mul_f64(1.0 + self.came.len() as f64 / 8.0)
        } else {
            BETWEEN.1
        };
        self.budget -= tick.as_secs_f64() / between.as_secs_f64();
        if self.budget > 0.0 || self.running.len() >= AT_ONCE {
            return;
        }
        self.budget = self.random.f64() * 2.0;
        if let Some(fault) = self.draw(world) {
            self.begin(world, fault);
        }
    }

    /// Crashes or isolates `host` now, unless it already has a fault.
    pub fn interrupt(&mut self, world: &mut World<'_>, host: String) {
        let mut busy = self.running.iter().flat_map(|(_, fault)| fault.hosts());
        if !busy.any(|other| other == host) {
            let kinds = [
                Fault::Killed,
                Fault::PowerCut,
                Fault::Alone,
                Fault::FullDisk,
            ];
            let fault = kinds[self.random.usize(..kinds.len())](host);
            self.begin(world, fault);
        }
    }

    fn begin(&mut self, world: &mut World<'_>, fault: Fault) {
        let (now, moves) = (world.sim.elapsed(), world.place().moves());
        let lasts = match fault {
            Fault::Away(_) => AWAY,
            _ => Duration::from_millis(self.random.u64(LASTS_MS)),
        };
        world.say(&format!("FAULT {fault} for {lasts:?}"));
        world.begin(&fault, &mut self.random);
        self.came.push((now, fault.clone(), moves));
        self.running.push((now + lasts, fault));
    }

    fn draw(&mut self, world: &World<'_>) -> Option<Fault> {
        let busy: BTreeSet<&str> = self
            .running
            .iter()
            .flat_map(|(_, fault)| fault.hosts())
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
        // The leader more often than chance would have it: it does the most.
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
        if std::mem::take(&mut self.away) {
            return Some(Fault::Away(node?));
        }
        let ms = Duration::from_millis;
        // One at a time: the others must be able to go on.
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
                        Wrong {
                            ahead_ms: if random.bool() { step } else { -step },
                            gains: random.i64(-50..=50),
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
        Some(match random.u8(..20) {
            0..=1 => Fault::Cut(pair.0, pair.1),
            2..=4 => Fault::OneWay(pair.0, pair.1),
            5..=6 => Fault::Alone(host),
            7..=8 => Fault::Held(pair.0, pair.1),
            9 => Fault::Far(host, ms(random.u64(20..150))),
            10 => Fault::Lossy(pair.0, pair.1),
            11..=12 => Fault::Killed(host),
            13..=15 => Fault::PowerCut(host),
            16..=17 => Fault::SlowDisk(host, ms(random.u64(20..300))),
            _ => Fault::TornCommit(host, random.u32(1..40)),
        })
    }

    /// Everything works again.
    pub fn heal(&mut self, world: &mut World<'_>) {
        for (_, fault) in std::mem::take(&mut self.running) {
            world.end(&fault, &mut self.random);
        }
        world.revive(&mut self.random);
        world.say("HEALED");
    }
}
