//! Readers by the thousand, each with a connection of its own, and what servers spend on them.
//!
//! They live in a process of their own for each push: in one process the first crowd spent half of its time
//! on page faults, and those after it found their memory ready.

use std::{
    pin::pin,
    process::Stdio,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use annulus_security::{Expect, Tls, TlsFiles};
use futures::{StreamExt as _, stream};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    sync::Semaphore,
    time::timeout,
};
use tonic::transport::{Channel, Endpoint};

use crate::{etcd, reader::Call, watch};

/// Connections that come up at once.
const DIALLING: usize = 200;
/// Whatever has not come by then will not.
pub const PATIENCE: Duration = Duration::from_secs(120);
/// Between the last reader that came and a push: what its coming set off is over by then.
pub const REST: Duration = Duration::from_secs(2);

/// The environment variables that give a crowd its CA, certificate and key.
const TLS_FILES: [&str; 3] = ["CROWD_CA", "CROWD_CERT", "CROWD_KEY"];

/// What a crowd reads.
#[derive(Clone, Copy)]
pub enum Kind {
    /// Our streams, always whole snapshots.
    Whole,
    /// Our streams, as clients read them.
    Deltas,
    /// etcd's.
    Etcd,
}

impl Kind {
    const ALL: [(Self, &str); 3] = [
        (Self::Whole, "whole"),
        (Self::Deltas, "deltas"),
        (Self::Etcd, "etcd"),
    ];

    fn call(self) -> Call {
        match self {
            Self::Whole => watch::call(true),
            Self::Deltas => watch::call(false),
            Self::Etcd => etcd::call(),
        }
    }
}

/// When readers had an epoch: the first, half, 99 % and all of them.
#[derive(Clone, Copy)]
pub struct Arrived {
    /// Since 1970.
    at: [Duration; 4],
    /// Of the message before, and of this one.
    bytes: [usize; 2],
}

/// Readers that end when it is dropped.
pub struct Crowd {
    _process: Child,
    told: Lines<BufReader<ChildStdout>>,
    /// Of the newest message that all have.
    bytes: usize,
}

impl Crowd {
    /// All have their first message when this returns.
    pub async fn gather(
        kind: Kind,
        endpoints: &[String],
        readers: usize,
        tls: Option<&Tls>,
    ) -> Self {
        let files = tls
            .map(Tls::files)
            .map(|files| [&files.ca, &files.cert, &files.key]);
        let name = Kind::ALL[kind as usize].1;
        let mut process = Command::new(std::env::current_exe().expect("this program"))
            .args([NAME, name, &readers.to_string()])
            .args(endpoints)
            .envs(TLS_FILES.iter().zip(files.iter().flatten()))
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("it starts");
        let told = BufReader::new(process.stdout.take().expect("a pipe")).lines();
        let mut crowd = Self {
            _process: process,
            told,
            bytes: 0,
        };
        crowd.next().await;
        crowd
    }

    /// When they had the epoch after the last one that was asked for.
    pub async fn next(&mut self) -> Arrived {
        let line = timeout(PATIENCE, self.told.next_line()).await;
        let line = line.expect("everybody has it in time").expect("a pipe");
        let line = line.expect("readers live");
        let mut numbers = line.split(' ').map(|word| word.parse().expect("a number"));
        let mut number = || numbers.next().expect("five numbers");
        let at = [(); 4].map(|()| Duration::from_micros(number()));
        let before = std::mem::replace(&mut self.bytes, number() as usize);
        Arrived {
            at,
            bytes: [before, self.bytes],
        }
    }
}

/// The argument that makes this program a crowd.
pub const NAME: &str = "readers";

/// `KIND COUNT ENDPOINT..`: reads for ever, and prints a line for each epoch that all have.
pub fn read(mut arguments: impl Iterator<Item = String>) -> ! {
    let mut next = || arguments.next().expect("KIND COUNT ENDPOINT..");
    let (kind, readers) = (next(), next().parse().expect("a number"));
    let known = Kind::ALL.iter().find(|(_, name)| *name == kind);
    let kind = known.expect("a kind").0;
    let endpoints: Vec<String> = arguments.collect();
    let tls = match TLS_FILES.map(|name| std::env::var_os(name).map(Into::into)) {
        [Some(ca), Some(cert), Some(key)] => {
            Some(Tls::load(TlsFiles { ca, cert, key }).expect("valid files"))
        }
        _ => None,
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async move {
        let doors = Arc::new(Semaphore::new(DIALLING));
        let tally = Arc::new(Mutex::new(Tally::of(readers)));
        for at in 0..readers {
            let channel = channel_with(&endpoints[at % endpoints.len()], tls.as_ref());
            let (doors, tally) = (Arc::clone(&doors), Arc::clone(&tally));
            tokio::spawn(async move {
                let door = doors.acquire().await.expect("it stays open");
                // etcd drops some new TLS connections under load. Connecting is not timed.
                let lengths = loop {
                    match kind.call().lengths(channel.clone()).await {
                        Ok(lengths) => break lengths,
                        Err(error) => eprintln!("reconnecting a watcher: {error}"),
                    }
                    tokio::time::sleep(REST).await;
                };
                drop(door);
                // Each gets all: as many messages as there were epochs.
                let mut lengths = pin!(lengths.zip(stream::iter(1..)));
                while let Some((bytes, epoch)) = lengths.next().await {
                    let at = now();
                    tally.lock().expect("nobody panics").count(epoch, at, bytes);
                }
            });
        }
        std::future::pending().await
    })
}

/// Who has the newest epoch. Counted by the readers themselves: a task that counts would be woken for each.
struct Tally {
    readers: usize,
    epoch: u64,
    seen: Vec<Duration>,
}

impl Tally {
    fn of(readers: usize) -> Self {
        Self {
            readers,
            epoch: 0,
            seen: Vec::with_capacity(readers),
        }
    }

    /// Prints a line if this reader is the last.
    fn count(&mut self, epoch: u64, at: Duration, bytes: usize) {
        if epoch < self.epoch {
            return;
        }
        if epoch > self.epoch {
            self.epoch = epoch;
            self.seen.clear();
        }
        self.seen.push(at);
        if self.seen.len() == self.readers {
            self.seen.sort();
            let nth = |share: usize| (self.readers * share).div_ceil(100).max(1) - 1;
            let [first, half, most, all] =
                [0, 50, 99, 100].map(|share| self.seen[nth(share)].as_micros());
            println!("{first} {half} {most} {all} {bytes}");
        }
    }
}

fn now() -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.expect("a clock that goes")
}

/// Connects at its first call, and with the settings of `annulus_client::Dial::snapshot_channel`.
pub fn channel(endpoint: &str) -> Channel {
    channel_with(endpoint, None)
}

/// [`channel`], over mutual TLS if credentials are given.
pub fn channel_with(endpoint: &str, tls: Option<&Tls>) -> Channel {
    let address = Endpoint::from_shared(format!("http://{endpoint}")).expect("an address");
    let address = address
        .tcp_nodelay(true)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20)
        .max_frame_size(1 << 18);
    match tls {
        Some(tls) => tls.channel(address, Expect::Server),
        None => address.connect_lazy(),
    }
}

/// ms until half, 99 % and all had it.
#[derive(Clone, Copy)]
pub struct Spread {
    pub half: f64,
    pub most: f64,
    pub all: f64,
    /// Of the message before, and of this one: etcd sends values of the same lengths.
    pub bytes: [usize; 2],
}

/// A push, to be timed.
pub struct Clock(Duration);

impl Clock {
    /// What is pushed is under way.
    pub fn start() -> Self {
        Self(now())
    }

    /// Counts from the first reader that had it, if that was earlier.
    pub fn spread(&self, arrived: Arrived) -> Spread {
        let begun = self.0.min(arrived.at[0]);
        let [_, half, most, all] = arrived.at.map(|at| (at - begun).as_secs_f64() * 1e3);
        Spread {
            half,
            most,
            all,
            bytes: arrived.bytes,
        }
    }
}

/// What a push cost the servers of one kind.
#[derive(Clone, Copy)]
pub struct Push {
    pub spread: Spread,
    /// Memory of a reader that waits.
    pub kib_a_reader: f64,
    /// The most memory during the push, as a multiple of what it was before.
    pub peak: f64,
}

/// Servers' memory around a push, in KiB.
pub struct Memory {
    pids: Vec<u32>,
    before: u64,
    resting: u64,
}

impl Memory {
    /// Of servers whose crowd has not come yet.
    pub fn of(pids: Vec<u32>) -> Self {
        let mut memory = Self {
            pids,
            before: 0,
            resting: 0,
        };
        memory.before = memory.sum("VmRSS:");
        memory
    }

    /// Now everybody watches, and nothing moves.
    pub fn rests(&mut self) {
        self.resting = self.sum("VmRSS:");
        for pid in &self.pids {
            // Peaks are counted from here.
            std::fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("one's own child");
        }
    }

    /// KiB that each of so many readers costs while it waits.
    pub fn a_reader(&self, readers: usize) -> f64 {
        self.resting.saturating_sub(self.before) as f64 / readers as f64
    }

    /// MiB while everybody waits.
    pub fn resting_mib(&self) -> u64 {
        self.resting / 1024
    }

    /// The most since then, as a multiple of it.
    pub fn peak(&self) -> f64 {
        self.sum("VmHWM:") as f64 / self.resting as f64
    }

    fn sum(&self, field: &str) -> u64 {
        self.pids.iter().map(|&pid| status(pid, field)).sum()
    }
}

/// KiB, from the system's account of a process.
fn status(pid: u32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let number = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    number.expect("a number of KiB")
}
