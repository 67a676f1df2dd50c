//! Lookup time through the client API, compared with minimal tables and with other crates.

use std::{
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use annulus_client::Client;
use annulus_ring::{
    Candidate, Handle, HashName, Lookup, NodeId, Placement, RangeTable, SlotTable, Snapshot,
    TokenIndex,
    tokens::{TokenNode, TokenTable, tokens},
};
use arc_swap::{ArcSwapOption, Cache};
use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    bound::Spec,
    peers,
    place::{candidate, initial_table},
    report::{Goal, Report},
    setup::{equal, next, scattered, snapshot},
    timing::{Contender, Key, contender, median, race, thread_ns},
};

pub const SEED: u64 = 42;
/// Keys per pass for batch lookups: enough that large tables do not fit in the L1 cache.
const KEYS: usize = 1 << 15;
/// Keys per pass for single lookups: few enough to finish within one scheduler time slice.
pub const SHORT: usize = 1 << 13;
const TOKENS: u32 = 256;

pub fn keys() -> Vec<Key> {
    let mut state = 1;
    let mut key = || {
        let mut key = [0; 16];
        key[..8].copy_from_slice(&next(&mut state).to_le_bytes());
        key[8..].copy_from_slice(&next(&mut state).to_le_bytes());
        key
    };
    (0..KEYS).map(|_| key()).collect()
}

#[inline]
pub fn ends(list: &[Handle]) -> u64 {
    match list {
        [first, .., last] => u64::from(first.0) + u64::from(last.0),
        [only] => u64::from(only.0) * 2,
        [] => 0,
    }
}

/// A minimal slot table, as a lower bound on lookup time.
struct BareSlots {
    shift: u32,
    table: Vec<[u16; 4]>,
}

impl BareSlots {
    fn new(table: &SlotTable) -> Self {
        let list = |slot| {
            let list = table.list(slot);
            [list[0].0, list[1].0, list[2].0, 0]
        };
        Self {
            shift: 64 - u32::from(table.bits()),
            table: table.slots().map(list).collect(),
        }
    }

    #[inline]
    fn find(&self, key: &[u8]) -> u64 {
        let list = &self.table[(xxh3_64_with_seed(key, SEED) >> self.shift) as usize];
        u64::from(list[0]) + u64::from(list[2])
    }
}

/// A minimal bucket index over tokens, as a lower bound on lookup time.
struct BareTokens {
    shift: u32,
    buckets: Vec<u32>,
    tokens: Vec<(u64, [u16; 4])>,
}

impl BareTokens {
    fn new(ranges: &RangeTable) -> Self {
        let bits = ranges.len().next_power_of_two().trailing_zeros();
        let shift = 64 - bits;
        let range = |at: usize| {
            let list = ranges.list(at);
            (ranges.tokens()[at].0, [list[0].0, list[1].0, list[2].0, 0])
        };
        let mut tokens: Vec<_> = (0..ranges.len()).map(range).collect();
        tokens.push((u64::MAX, tokens[0].1));
        let first = |bucket: u64| tokens.partition_point(|token| token.0 < bucket << shift) as u32;
        Self {
            shift,
            buckets: (0..1 << bits).map(first).collect(),
            tokens,
        }
    }

    #[inline]
    fn find(&self, key: &[u8]) -> u64 {
        let hash = xxh3_64_with_seed(key, SEED);
        let mut at = self.buckets[(hash >> self.shift) as usize] as usize;
        while self.tokens[at].0 < hash {
            at += 1;
        }
        let list = &self.tokens[at].1;
        u64::from(list[0]) + u64::from(list[2])
    }
}

/// Builds a token table with 256 tokens per node.
fn token_table(specs: &[Spec]) -> TokenTable {
    let tokens_per_weight = NonZeroU32::new(TOKENS).expect("256 is not 0");
    let node = |spec: &Spec| {
        let Candidate {
            handle,
            zone,
            weight,
        } = candidate(*spec);
        let node_id = NodeId::new(format!("node-{:05}", spec.0)).expect("a short name");
        let tokens = tokens(HashName::Xxh3_64, SEED, &node_id, tokens_per_weight, weight);
        TokenNode {
            tokens: tokens.expect("few enough"),
            node_id,
            handle,
            zone,
            weight,
        }
    };
    let nodes: Vec<_> = specs.iter().map(node).collect();
    TokenTable::place(3, &nodes).expect("nodes have weight")
}

/// Creates a client from a cache file, as after a restart without a control plane.
fn client(lookup: &Lookup) -> (tokio::runtime::Runtime, Client) {
    client_with(lookup.snapshot(), &Placement::default())
}

/// Creates a client from a cache file, for a ring of any strategy.
pub fn client_with(
    snapshot: &Snapshot,
    placement: &Placement,
) -> (tokio::runtime::Runtime, Client) {
    let folder = std::env::temp_dir().join(format!("annulus-bench-{}", std::process::id()));
    std::fs::create_dir_all(&folder).expect("a folder for temporary files");
    let message = annulus_proto::snapshot::encode(snapshot, placement).message();
    let file = folder.join(format!("{}.snapshot", snapshot.ring));
    std::fs::write(file, message.encode_to_vec()).expect("room for a snapshot");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free loopback port");
    let endpoint = listener.local_addr().expect("a bound address");
    // The port stays reserved, and unanswered, until the runtime is dropped.
    runtime.spawn(async move {
        let _listener = listener;
        std::future::pending::<()>().await;
    });
    let client = {
        let _inside = runtime.enter();
        let builder = Client::builder(&snapshot.ring)
            .endpoints([endpoint.to_string()])
            .cache_dir(&folder);
        builder.connect_lazy().expect("settings are legal")
    };
    assert!(client.held().is_some(), "the file was read");
    drop(std::fs::remove_dir_all(folder));
    (runtime, client)
}

/// Pairs each lookup implementation's name with its time.
fn named(contenders: &[Contender<'_>], times: &[f64]) -> Vec<(&'static str, f64)> {
    contenders
        .iter()
        .map(|contender| contender.name)
        .zip(times.iter().copied())
        .collect()
}

/// Returns the fastest third-party implementation that uses XXH3, as Annulus does.
fn best<'a>(times: &'a [(&'static str, f64)]) -> &'a (&'static str, f64) {
    times
        .iter()
        .filter(|(name, _)| name.contains("xxh3"))
        .min_by(|a, b| a.1.total_cmp(&b.1))
        .expect("there are peers")
}

pub fn lookup(report: &mut Report, quick: bool) {
    let passes = if quick { 51 } else { 401 };
    let specs = equal(3, 120);
    let keys = keys();
    let table = initial_table(14, &specs);
    let bare = BareSlots::new(&table);
    let compiled =
        Lookup::compile(Arc::new(snapshot(table, &specs, SEED))).expect("the input is valid");
    let placed = token_table(&specs);
    let bare_tokens = BareTokens::new(placed.ranges());
    let tokens = TokenIndex::of(placed.ranges()).expect("few enough");
    let (_runtime, client) = client(&compiled);
    let mut reader = client.reader();
    // A client cannot use this token table, which has no slots. For a fair comparison, read it through the
    // same kind of cached `ArcSwap` as a client does.
    let swap = Arc::new(ArcSwapOption::from_pointee((SEED, tokens)));
    let mut cached = Cache::new(Arc::clone(&swap));

    let mut ours = vec![
        contender("bare slots", SHORT, |keys: &[Key]| {
            keys.iter().map(|key| bare.find(key)).sum()
        }),
        contender("slots, Client::with_route", SHORT, |keys: &[Key]| {
            keys.iter()
                .map(|key| {
                    client
                        .with_route(key, |route| ends(route.handles()))
                        .unwrap_or(0)
                })
                .sum()
        }),
        contender("bare tokens", SHORT, |keys: &[Key]| {
            keys.iter().map(|key| bare_tokens.find(key)).sum()
        }),
        contender("slots, table in hand", SHORT, |keys: &[Key]| {
            keys.iter()
                .map(|key| compiled.route(key).map_or(0, |route| ends(route.handles())))
                .sum()
        }),
        contender("slots, Reader", SHORT, |keys: &[Key]| {
            keys.iter()
                .map(|key| reader.lookup(key).map_or(0, |route| ends(route.handles())))
                .sum()
        }),
        contender("slots, Client", SHORT, |keys: &[Key]| {
            keys.iter()
                .map(|key| client.lookup(key).map_or(0, |route| ends(route.handles())))
                .sum()
        }),
        contender("tokens, cached handle", SHORT, |keys: &[Key]| {
            let mut find = |key: &Key| {
                let (seed, index) = &**cached.load().as_ref()?;
                Some(ends(index.list(xxh3_64_with_seed(key, *seed))))
            };
            keys.iter().map(|key| find(key).unwrap_or(0)).sum()
        }),
    ];
    let count = ours.len();
    ours.extend(peers::single(&specs));
    let singles = ours.len();
    ours.extend(peers::triple(&specs));
    let times = race(&mut ours, &keys, passes);
    let times = named(&ours, &times);
    let (single, triple) = (&times[count..singles], &times[singles..]);
    let find = |name: &str| {
        times
            .iter()
            .find(|time| time.0 == name)
            .map_or(f64::NAN, |time| time.1)
    };
    for (name, time) in &times {
        report.row(
            format!("lookup: {name}, 120 nodes"),
            *time,
            "ns",
            Goal::None,
            "",
        );
    }
    let (slots, tokens) = (find("slots, Reader"), find("tokens, cached handle"));
    let (bare, bare_tokens) = (find("bare slots"), find("bare tokens"));
    report.row(
        "lookup: Client::with_route / bare table",
        find("slots, Client::with_route") / bare,
        "x",
        Goal::AtMost(2.0),
        "through annulus_client::Client::with_route",
    );
    report.row(
        "lookup: Reader / bare table",
        slots / bare,
        "x",
        Goal::AtMost(1.5),
        "through annulus_client::Reader",
    );
    report.row(
        "lookup: Client / bare table",
        find("slots, Client") / bare,
        "x",
        Goal::AtMost(4.0),
        "through annulus_client::Client::lookup",
    );
    report.row(
        "lookup: tokens / bare bucket index",
        tokens / bare_tokens,
        "x",
        Goal::AtMost(1.5),
        "through the same kind of cached handle",
    );
    for (what, time) in [("slots", slots), ("tokens", tokens)] {
        let (name, peer) = best(single);
        report.row(
            format!("lookup: {what} / single-owner peer with our hash"),
            time / peer,
            "x",
            Goal::None,
            format!("{name}, {peer:.1} ns"),
        );
        let (name, peer) = best(triple);
        report.row(
            format!("lookup: {what} / three-zone peer with our hash"),
            time / peer,
            "x",
            Goal::None,
            format!("{name}, {peer:.1} ns"),
        );
    }
}

pub fn batch(report: &mut Report, quick: bool) {
    let passes = if quick { 31 } else { 151 };
    let keys = keys();
    for (nodes, bits, goal) in [(120, 14, 150.0), (1_000, 16, 70.0), (10_000, 18, 40.0)] {
        let specs = equal(3, nodes);
        let table = scattered(bits, &specs);
        let bare = BareSlots::new(&table);
        let compiled =
            Lookup::compile(Arc::new(snapshot(table, &specs, SEED))).expect("the input is valid");
        let swap = Arc::new(ArcSwapOption::from_pointee(compiled));
        let mut cached = Cache::new(Arc::clone(&swap));
        let mut contenders = vec![
            contender("bare", KEYS, |keys: &[Key]| {
                keys.iter().map(|key| bare.find(key)).sum()
            }),
            contender("batch", KEYS, |keys: &[Key]| {
                let mut sum = 0;
                if let Some(lookup) = cached.load() {
                    lookup.lookup_batch(keys, |_, route| {
                        sum += route.map_or(0, |route| ends(route.handles()))
                    });
                }
                sum
            }),
        ];
        let times = race(&mut contenders, &keys, passes);
        let (bare, batch) = (1e3 / times[0], 1e3 / times[1]);
        // The goals assume this rate for the minimal table. They are scaled down on slower machines.
        let reference = match nodes {
            120 => 200.0,
            1_000 => 80.0,
            _ => 41.0,
        };
        report.row(
            format!("batch: {nodes} nodes x 2^{bits}, million lookups a second"),
            batch,
            "M/s",
            Goal::AtLeast(goal * (bare / reference).min(1.0)),
            format!(
                "ratio {:.2} to the bare table, which reaches {bare:.0} here; the goal is {goal} \
                 where that reaches {reference}",
                batch / bare
            ),
        );
    }
}

/// Returns lookups per nanosecond of CPU time, summed over `threads` concurrent readers. `make` creates
/// each reader's pass over `count` keys.
fn readers<F: FnMut() -> u64>(threads: usize, count: usize, make: &(impl Fn() -> F + Sync)) -> f64 {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let reader = || {
            let mut run = make();
            let (begun, cpu) = (Instant::now(), thread_ns());
            let mut lookups = 0;
            while !stop.load(Ordering::Relaxed) {
                std::hint::black_box(run());
                lookups += count;
            }
            // Use CPU time, so that other processes on the machine do not affect the result.
            let on_core = thread_ns().zip(cpu).map(|(end, begin)| end - begin);
            let wall = begun.elapsed().as_nanos() as f64;
            lookups as f64 / on_core.filter(|ns| *ns > 0.0).unwrap_or(wall)
        };
        let running: Vec<_> = (0..threads).map(|_| scope.spawn(reader)).collect();
        thread::sleep(Duration::from_millis(60));
        stop.store(true, Ordering::Relaxed);
        let rates = running
            .into_iter()
            .map(|reader| reader.join().expect("readers do not panic"));
        rates.sum()
    })
}

pub fn swaps(report: &mut Report, quick: bool) {
    let rounds = if quick { 5 } else { 15 };
    let specs = equal(3, 120);
    let keys = keys();
    let keys = &keys[..4_096];
    let table = initial_table(14, &specs);
    let bare = BareSlots::new(&table);
    let tables: Vec<_> = (0..2)
        .map(|_| {
            Arc::new(
                Lookup::compile(Arc::new(snapshot(table.clone(), &specs, SEED)))
                    .expect("the input is valid"),
            )
        })
        .collect();
    let swap = Arc::new(ArcSwapOption::from(Some(Arc::clone(&tables[0]))));
    let stop = AtomicBool::new(false);
    let bare_pass = || || keys.iter().map(|key| bare.find(key)).sum();
    let our_pass = || {
        let mut cached = Cache::new(Arc::clone(&swap));
        move || {
            let mut find =
                |key: &Key| Some(ends(cached.load().as_ref()?.route(key).ok()?.handles()));
            keys.iter().map(|key| find(key).unwrap_or(0)).sum()
        }
    };
    let mut figures = vec![Vec::new(); 4];
    let mut published = 0_u64;
    thread::scope(|scope| {
        let publisher = scope.spawn(|| {
            let mut count = 0_u64;
            while !stop.load(Ordering::Relaxed) {
                swap.store(Some(Arc::clone(&tables[count as usize % 2])));
                count += 1;
                thread::sleep(Duration::from_millis(1));
            }
            count
        });
        for _ in 0..rounds {
            figures[0].push(readers(1, keys.len(), &bare_pass));
            figures[1].push(readers(2, keys.len(), &bare_pass));
            figures[2].push(readers(1, keys.len(), &our_pass));
            figures[3].push(readers(2, keys.len(), &our_pass));
        }
        stop.store(true, Ordering::Relaxed);
        published = publisher.join().expect("the publisher does not panic");
    });
    let medians: Vec<_> = figures.into_iter().map(median).collect();
    let (bare, ours) = (medians[1] / medians[0], medians[3] / medians[2]);
    report.row(
        "swap: scaling to two readers / the bare table's",
        ours / bare,
        "x",
        Goal::AtLeast(0.9),
        format!(
            "{ours:.2} against {bare:.2}; {published} snapshots swapped meanwhile; time on a core"
        ),
    );
}
