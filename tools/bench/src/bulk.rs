//! Data movement at 2^14 slots: a fourth `kv` process joins three. The baseline is a bulk insert of the
//! same records into one redb file. Numeric arguments are the megabytes to move.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use annulus_kv::{BatchItem, KvClient, WriteOptions};
use annulus_ring::{MemberState, NodeId, Slot, Step};
use annulus_tests::cluster::{Cluster, RingPlan};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use redb::{Database, TableDefinition};

use crate::{
    moving,
    report::{Goal, Report},
    timing::median,
};

const RING: &str = "bulk";
const JOINER: &str = "n4";
const KEY_BYTES: usize = 16;
static VALUE: [u8; 1_000] = [b'v'; 1_000];
const RECORD_BYTES: usize = KEY_BYTES + VALUE.len();
const TIMEOUT: Duration = Duration::from_secs(600);

struct Move {
    /// The keys that the joiner received, in order.
    keys: Vec<Bytes>,
    /// Seconds from the request until copying began, copying ended, digests matched and reads switched.
    times: [f64; 4],
    /// The joiner's peak resident memory.
    peak_mb: f64,
}

pub fn measure(report: &mut Report, quick: bool) {
    let numbers = std::env::args().filter_map(|argument| argument.parse().ok());
    let mut sizes: Vec<usize> = numbers.collect();
    assert!(!sizes.contains(&0), "a size is 0, expected at least 1 MB");
    if sizes.is_empty() {
        sizes = if quick { vec![100] } else { vec![100, 1_000] };
    }
    sizes.sort_unstable();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut smallest = None;
    for size in sizes {
        let Move {
            keys,
            times,
            peak_mb,
        } = runtime.block_on(join(size));
        let [began, copied, verified, total] = times;
        let (copy, verify) = (copied - began, verified - copied);
        let mb = (keys.len() * RECORD_BYTES) as f64 / 1e6;
        let insert = median((0..3).map(|_| bulk_insert(&keys)).collect());
        let mut row = |what: &str, measured, unit, goal, note: &str| {
            report.row(
                format!("bulk: {size} MB, {what}"),
                measured,
                unit,
                goal,
                note,
            );
        };
        let note =
            format!("{mb:.0} MB; prepare {began:.2} s, copy {copy:.2} s, verify {verify:.2} s");
        row("join until the switch", total, "s", Goal::None, &note);
        let note = format!("{:.0} against {:.0} MB/s", mb / total, mb / insert);
        row(
            "rate / bulk insert",
            insert / total,
            "x",
            Goal::AtLeast(0.5),
            &note,
        );
        let note = format!("{:.0} MB/s", mb / copy);
        row(
            "copy step alone / bulk insert",
            insert / copy,
            "x",
            Goal::None,
            &note,
        );
        let note = "of the joiner, including the store's page cache";
        row("peak memory", peak_mb, "MB", Goal::None, note);
        let (base, base_pace, base_peak) = *smallest.get_or_insert((size, total / mb, peak_mb));
        if size > base {
            let what = format!("time per byte / at {base} MB");
            row(
                &what,
                total / mb / base_pace,
                "x",
                Goal::AtMost(1.1),
                "linear",
            );
            let what = format!("peak memory / at {base} MB");
            row(&what, peak_mb / base_peak, "x", Goal::AtMost(1.1), "flat");
        }
    }
}

async fn join(megabytes: usize) -> Move {
    let dir = tempfile::tempdir().expect("a directory");
    let link = dir.path().join(moving::ANNULUS);
    std::os::unix::fs::symlink(moving::measured_binary(), &link).expect("a link to the binary");
    let mut cluster = Cluster::start(link.to_str().expect("a UTF-8 path")).await;
    let plan = RingPlan {
        slot_bits: 14,
        soak: "0s",
        ..RingPlan::small(RING)
    };
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    cluster.bootstrap_new_ring(plan, &nodes).await;
    let client = KvClient::new(cluster.client(RING).await);
    // With three replicas on four nodes, the joiner receives three quarters of the records.
    let count = megabytes * 1_000_000 / RECORD_BYTES * 4 / 3;
    let key = |n| Bytes::from(format!("{n:0KEY_BYTES$}"));
    let mut keys: Vec<_> = (0..count).map(key).collect();
    load(&client, keys.clone(), &VALUE).await;
    cluster.add_nodes(RING, &[(JOINER, "z4")]).await;

    let steps = tokio::time::timeout(TIMEOUT, time_steps(&client));
    let (times, _) = tokio::join!(steps, cluster.change("join", RING, JOINER));
    let (times, slots) = times.expect("the join ends in time");
    let lookup = client.ring().current().expect("a ring");
    keys.retain(|key| slots.contains(&lookup.slot(key)));
    let peak_mb = peak_mb(cluster.nodes[JOINER].process.pid());
    Move {
        keys,
        times,
        peak_mb,
    }
}

/// Follows the join. Returns [`Move::times`] and the slots that the joiner then serves.
async fn time_steps(client: &KvClient) -> ([f64; 4], BTreeSet<Slot>) {
    let (start, mut epochs) = (Instant::now(), client.ring().epochs());
    let joiner = NodeId::new(JOINER).expect("a valid name");
    let steps = [
        Step::Copying,
        Step::CatchingUp,
        Step::Verified,
        Step::Switched,
    ];
    let mut times = Vec::new();
    loop {
        epochs.changed().await.expect("the watch is running");
        let lookup = client.ring().current().expect("a ring");
        let snapshot = lookup.snapshot();
        let Some(member) = snapshot.member(&joiner) else {
            continue;
        };
        let reached = match &snapshot.transition {
            Some(running) => steps.partition_point(|step| *step <= running.step),
            None if member.state == MemberState::Active => steps.len(),
            None => 0,
        };
        times.resize(reached, start.elapsed().as_secs_f64());
        if let Ok(times) = times[..].try_into() {
            let serves = |slot: &Slot| lookup.read_list(*slot).contains(&member.handle);
            return (
                times,
                snapshot.layout.slots.slots().filter(serves).collect(),
            );
        }
    }
}

/// Writes in slot order, so that each commit touches few pages.
pub async fn load(client: &KvClient, mut keys: Vec<Bytes>, value: &'static [u8]) {
    let lookup = client.ring().current().expect("a ring");
    keys.sort_by_cached_key(|key| lookup.slot(key));
    let options = WriteOptions {
        deadline: Some(TIMEOUT),
        idempotent: true,
    };
    let item = |key: &Bytes| BatchItem {
        key: key.clone(),
        value: Some(Bytes::from_static(value)),
    };
    stream::iter(keys.chunks(1_500))
        .for_each_concurrent(2, |keys| async move {
            let items: Vec<_> = keys.iter().map(item).collect();
            for written in client.batch(&items, options).await {
                written.expect("a write");
            }
        })
        .await;
}

/// Seconds for redb's best case: ascending keys, one table, one durable commit.
fn bulk_insert(keys: &[Bytes]) -> f64 {
    const TABLE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("records");
    let dir = tempfile::tempdir().expect("a directory");
    let database = Database::create(dir.path().join("bulk.redb")).expect("a database");
    let start = Instant::now();
    let transaction = database.begin_write().expect("a transaction");
    let mut table = transaction.open_table(TABLE).expect("a table");
    for key in keys {
        table.insert(&key[..], &VALUE[..]).expect("an insert");
    }
    drop(table);
    transaction.commit().expect("a commit");
    start.elapsed().as_secs_f64()
}

fn peak_mb(pid: u32) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a running node");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = peak.and_then(|peak| peak.split_whitespace().next()?.parse::<f64>().ok());
    kib.expect("VmHWM in kB") * 1024.0 / 1e6
}
