//! Random, seeded interleavings of lagging clients and agents, delayed copies of entries, aborts and
//! evictions.

use annulus_ring::{Handle, Slot, Step};

use super::node::{A, B, Node, Ring};
use crate::request::Write;

const HANDLES: [Handle; 2] = [A, B];

/// The next epoch, and the agents that must have adopted the current one first.
pub(super) fn advance(ring: &Ring, abort: bool) -> (Ring, Vec<Handle>) {
    let sets = ring.lookup.sets(Slot(0));
    let (old, new) = (sets.old[0], sets.new[0]);
    match (sets.step, abort) {
        (None, _) => (ring.prepare(if old == A { B } else { A }), vec![]),
        (Some(Step::FlippingBack), _) => (ring.assign(&[old]), vec![new]),
        (Some(Step::Switched), true) => (ring.step(Step::FlippingBack), vec![]),
        (Some(Step::Switched), false) => (ring.assign(&[new]), vec![old, new]),
        (Some(_), true) => (ring.assign(&[old]), vec![]),
        (Some(Step::Prepared), _) => (ring.step(Step::Writing), vec![new]),
        (Some(Step::Writing), _) => (ring.step(Step::Copying), vec![old]),
        (Some(Step::Joint), _) => (ring.step(Step::Switched), vec![old, new]),
        (Some(_), _) => (ring.step(Step::Joint), vec![new]),
    }
}

#[test]
#[ignore = "needs redis-server"]
fn no_interleaving_lets_a_client_read_an_overwritten_value() {
    let nodes = HANDLES.map(Node::start);
    let index = |handle| usize::from(handle == B);
    let mut seed = 1_u64;
    let mut pick = |below: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        usize::try_from(seed >> 33).unwrap() % below
    };
    let (mut rings, mut adopted) = (vec![Ring::new(&[A])], [0, 0]);
    nodes.iter().for_each(|node| node.adopt(&rings[0]));
    // Each key has one writer, and a value is the tick at which its write began.
    let mut acknowledged = [0; 4];
    let mut half_written: [Option<(usize, usize, String, String)>; 4] = Default::default();
    let (mut in_flight, mut hits) = (Vec::new(), 0);
    for tick in 1..15_000 {
        let (newest, k, n) = (rings.len() - 1, pick(4), pick(2));
        let held = newest.saturating_sub(pick(2) * pick(4));
        let (ring, key) = (&rings[held], k.to_string());
        let (owner, sets) = (index(ring.owner()), ring.lookup.sets(Slot(0)));
        match pick(100) {
            0..8 => {
                let (next, barrier) = advance(&rings[newest], pick(8) == 0);
                if barrier.iter().all(|node| adopted[index(*node)] == newest) {
                    rings.push(next);
                }
            }
            8..16 => {
                nodes[n].adopt(&rings[newest]);
                adopted[n] = newest;
            }
            16 if pick(2) == 0 => {
                nodes[n].redis.run(&format!(
                    "DEL {}",
                    ["annulus:fence", "annulus:copy", &key][pick(3)]
                ));
                nodes[n].store.check().unwrap();
            }
            17..45 => {
                if let Some((held, began, value, version)) = half_written[k].take() {
                    let other = &nodes[1 - index(rings[held].owner())];
                    if other.write(&rings[held], &key, &value, &version).is_ok() {
                        acknowledged[k] = began;
                    }
                    continue;
                }
                let alone = sets.write_set().len() == 1;
                let fresh = tick.to_string();
                let (value, ttl_ms) = (fresh.as_bytes(), 0);
                let write = match pick(8) {
                    0 | 1 => Write::Delete,
                    2 => Write::Add {
                        value,
                        ttl_ms,
                        granted: false,
                    },
                    3 => Write::Touch { ttl_ms },
                    _ => Write::Set { value, ttl_ms },
                };
                let written =
                    nodes[owner].send(ring, &key, write, if alone { "only" } else { "first" });
                let Some(written) = written.ok().filter(|written| !written.version.is_empty())
                else {
                    continue;
                };
                let (began, value) = match write {
                    Write::Delete => (tick, String::new()),
                    Write::Touch { .. } => {
                        (acknowledged[k], String::from_utf8(written.value).unwrap())
                    }
                    _ => (tick, fresh),
                };
                match alone {
                    true => acknowledged[k] = began,
                    false => half_written[k] = Some((held, began, value, written.version)),
                }
            }
            45..60 if sets.step == Some(Step::Copying) => {
                in_flight.extend(
                    nodes[owner]
                        .dump(ring, &key)
                        .map(|entry| (1 - owner, held, entry)),
                );
            }
            60..68 if !in_flight.is_empty() => {
                let (to, held, entry) = in_flight.swap_remove(pick(in_flight.len()));
                drop(nodes[to].restore(&rings[held], entry));
            }
            _ => {
                if let Ok(value) = nodes[owner].get(ring, &key).parse::<usize>() {
                    assert!(
                        value >= acknowledged[k],
                        "tick {tick}: read {value} in {sets:?} after {} was written",
                        acknowledged[k]
                    );
                    hits += 1;
                }
            }
        }
    }
    assert!(
        hits > 1_000 && rings.len() > 200,
        "{hits} hits in {} epochs",
        rings.len()
    );
}

#[test]
#[ignore = "long(redis): needs redis-server"]
fn racing_writes_keep_their_keys_through_moves_and_rollbacks() {
    const KEYS: [&str; 4] = ["0", "1", "2", "3"];
    let nodes = HANDLES.map(Node::start);
    let owner = |ring: &Ring| usize::from(ring.owner() == B);
    let mut random = fastrand::Rng::with_seed(1);
    let mut rings = vec![Ring::new(&[A])];
    nodes.iter().for_each(|node| node.adopt(&rings[0]));
    // The value that an owner took last, which is empty after a deletion.
    let mut latest: [String; 4] = Default::default();
    // Each write's key and value, and its ring and version once the owner has it.
    let mut running = Vec::<(usize, String, Option<(usize, String)>)>::new();
    let mut checks = 0;
    for tick in 0..5_000 {
        let (newest, k) = (rings.len() - 1, random.usize(..KEYS.len()));
        if tick % 50 == 0 {
            let ring = &rings[newest];
            let has_switched = ring.lookup.sets(Slot(0)).step == Some(Step::Switched);
            let aborts = random.usize(..if has_switched { 2 } else { 20 }) == 0;
            let (next, _) = advance(ring, aborts);
            nodes.iter().for_each(|node| node.adopt(&next));
            if next.lookup.sets(Slot(0)).step == Some(Step::Copying) {
                let (from, to) = (&nodes[owner(&next)], &nodes[1 - owner(&next)]);
                for entry in KEYS.iter().filter_map(|key| from.dump(&next, key)) {
                    to.restore(&next, entry).unwrap();
                }
            }
            rings.push(next);
        }
        let (newest, at) = (rings.len() - 1, random.usize(..8));
        if at >= running.len() {
            let value = (random.usize(..5) > 0).then(|| tick.to_string());
            running.push((k, value.unwrap_or_default(), None));
            continue;
        }
        let (k, value, progress) = running.swap_remove(at);
        if let Some((held, version)) = progress {
            let other = &nodes[1 - owner(&rings[held])];
            if other
                .write(&rings[held], KEYS[k], &value, &version)
                .is_err()
            {
                running.push((k, value, None));
            }
        } else {
            let held = newest.saturating_sub(usize::from(random.usize(..4) == 0));
            let ring = &rings[held];
            let is_alone = ring.lookup.sets(Slot(0)).write_set().len() == 1;
            let order = if is_alone { "only" } else { "first" };
            let version = nodes[owner(ring)].write(ring, KEYS[k], &value, order).ok();
            if version.is_some() {
                latest[k].clone_from(&value);
            }
            if version.is_none() || !is_alone {
                running.push((k, value, version.map(|version| (held, version))));
            }
        }
        if running.iter().all(|write| write.0 != k) {
            let ring = &rings[newest];
            let found = nodes[owner(ring)].get(ring, KEYS[k]).replace("miss", "");
            assert_eq!(found, latest[k], "tick {tick}");
            checks += 1;
        }
    }
    assert!(checks > 100, "{checks} checks");
    for node in &nodes {
        node.store.check().unwrap();
        let report = node.store.problems().drops.report();
        assert_eq!(report.map_or(0, |report| report.1.unordered), 0);
    }
}
