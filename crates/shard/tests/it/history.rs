//! Counts through seeded sequences of moves, in which tasks overlap and nodes crash at any moment.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use annulus_shard::{
    Error, Shard,
    mover::TaskKind::{Activate, Cancel, CatchUp, Copy, Delete, Fence, Unfence},
};
use tokio::time::{sleep, timeout};

use crate::{
    memory::Memory,
    rig::{MOVING, Node, Servers, key, ring},
};

const COUNTERS: usize = 24;

/// The increments of one counter.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    acknowledged: u64,
    unknown: u64,
}

struct Load {
    shards: Mutex<[Shard<Memory>; 2]>,
    tallies: Mutex<[Tally; COUNTERS]>,
    is_done: AtomicBool,
}

fn count(storage: &Memory, key: &str) -> Result<u64, annulus_shard::BoxError> {
    let value = storage.get(MOVING, key)?;
    Ok(value.map_or(0, |digits| {
        str::from_utf8(&digits).unwrap().parse().unwrap()
    }))
}

/// Increments two counters at a time on either node, as clients with any map would, and cancels some calls.
async fn increment(load: Arc<Load>, mut random: fastrand::Rng) {
    let keys: Vec<_> = (0..COUNTERS).map(|number| key(MOVING, number)).collect();
    while !load.is_done.load(Ordering::Relaxed) {
        let shard = load.shards.lock().unwrap()[random.usize(..2)].clone();
        let first = random.usize(..COUNTERS);
        let chosen = [first, (first + 1) % COUNTERS];
        let named = chosen.map(|number| keys[number].clone());
        let before = chosen.map(|number| load.tallies.lock().unwrap()[number].acknowledged);
        let delay = Duration::from_micros(random.u64(..1_500));
        let write = shard.write(named.clone(), move |storage, slot| {
            let counts = [count(storage, &named[0])?, count(storage, &named[1])?];
            std::thread::sleep(delay);
            for (key, count) in named.iter().zip(counts) {
                storage.put(slot, key, &(count + 1).to_string())?;
            }
            Ok(counts)
        });
        let limit = if random.u8(..10) == 0 {
            Duration::ZERO
        } else {
            Duration::MAX
        };
        let result = timeout(limit, write).await;
        if matches!(result, Ok(Err(Error::NotServed))) {
            sleep(Duration::from_millis(1)).await;
            continue;
        }
        let mut tallies = load.tallies.lock().unwrap();
        for (at, number) in chosen.into_iter().enumerate() {
            match &result {
                Ok(Ok(counts)) => {
                    assert!(counts[at] >= before[at], "a stale read of counter {number}");
                    tallies[number].acknowledged += 1;
                }
                _ => tallies[number].unknown += 1,
            }
        }
    }
}

/// Follows the servers' rules for the next task. Returns the final owner.
async fn move_back_and_forth(
    servers: &Servers,
    nodes: &mut [Node; 2],
    load: &Load,
    random: &mut fastrand::Rng,
) -> usize {
    let (mut source, mut kind, mut moves, mut must_copy) = (0, Copy, 0, false);
    while moves < 12 {
        let attempt = servers.attempt(kind, if kind == Delete { 1 - source } else { source });
        let moment = Duration::from_millis(random.u64(..8));
        let result = match random.u8(..12) {
            // The mover dies, which cancels its call.
            0 => timeout(moment, attempt).await.ok(),
            // The mover stalls, and its task runs beside later ones.
            1 | 2 => {
                tokio::spawn(async move {
                    sleep(moment).await;
                    attempt.await
                });
                None
            }
            3 => {
                let attempt = tokio::spawn(attempt);
                sleep(moment).await;
                let crashed = random.usize(..2);
                nodes[crashed].restart().await;
                load.shards.lock().unwrap()[crashed] = nodes[crashed].shard();
                Some(attempt.await.unwrap())
            }
            _ => Some(attempt.await),
        };
        let is_done = matches!(result, Some(Ok(_)));
        must_copy |= matches!(result, Some(Err(error)) if error.copy_again);
        kind = match (kind, is_done) {
            (Copy | CatchUp, _) if random.u8(..12) == 0 => Cancel,
            (CatchUp, false) | (Unfence, true) if std::mem::take(&mut must_copy) => Copy,
            (Copy | Unfence, true) => CatchUp,
            (CatchUp, true) => Fence,
            (Fence, true) => Activate,
            (Fence, false) => Unfence,
            (Activate, true) => {
                (source, moves) = (1 - source, moves + 1);
                if random.bool() { Delete } else { Copy }
            }
            (Cancel, true) => Delete,
            (Delete, true) => Copy,
            (kind, _) => kind,
        };
    }
    source
}

async fn run(seed: u64) {
    let (servers, mut nodes) = ring().await;
    let mut random = fastrand::Rng::with_seed(seed);
    let load = Arc::new(Load {
        shards: Mutex::new(nodes.each_ref().map(Node::shard)),
        tallies: Mutex::default(),
        is_done: AtomicBool::new(false),
    });
    let writers = [(); 4].map(|()| tokio::spawn(increment(load.clone(), random.fork())));
    let moving = move_back_and_forth(&servers, &mut nodes, &load, &mut random);
    let owner = timeout(Duration::from_secs(120), moving)
        .await
        .expect("the moves finish");
    load.is_done.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    let tallies = *load.tallies.lock().unwrap();
    assert!(tallies.iter().any(|tally| tally.acknowledged > 0));
    for (
        number,
        Tally {
            acknowledged,
            unknown,
        },
    ) in tallies.into_iter().enumerate()
    {
        let stored = count(&nodes[owner].storage, &key(MOVING, number)).unwrap();
        assert!(
            (acknowledged..=acknowledged + unknown).contains(&stored),
            "seed {seed}: counter {number} is {stored} after {acknowledged} increments and {unknown} unknown ones"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_increment_is_lost_or_doubled_while_tasks_overlap_and_nodes_crash() {
    for seed in 0..3 {
        run(seed).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long(external)"]
async fn no_increment_is_lost_or_doubled_in_many_further_histories() {
    for seed in 3..100 {
        run(seed).await;
    }
}
