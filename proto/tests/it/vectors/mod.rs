//! Regenerates the language-neutral vectors of snapshots, deltas and rejections in `proto/vectors/`,
//! compares them byte for byte, and checks that this build passes every case.
//!
//! `cargo x vectors` writes the files. Any difference is a protocol change.

mod deltas;
mod file;
mod mistakes;
mod refusals;
mod rings;
mod services;
mod strategies;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use annulus_proto::{
    delta,
    snapshot::{DecodeError, Expect, verify_and_decode},
    v1,
};
use annulus_ring::{Checksum, ClusterId, Lookup, RingName, Snapshot};
use prost::Message as _;

use file::{DeltaCase, File, RefusalCase, SentCase, snapshot_case};
use refusals::{Refusals, Sent};
use rings::{Entry, Rings};

/// The size limit of one vector file, which keeps it easy to bundle and review.
const MAX_FILE_BYTES: usize = 600_000;

fn all() -> BTreeMap<&'static str, String> {
    let rings = Rings::all();
    BTreeMap::from([
        ("snapshots.json", snapshots(&rings)),
        ("deltas.json", delta_cases(&rings)),
        ("refusals.json", refusal_cases(&rings)),
        ("strategies.json", strategies::vectors()),
        ("services.json", services::vectors()),
    ])
}

fn snapshots(rings: &Rings) -> String {
    let mut file = File::default();
    for entry in &rings.entries {
        let lookup = Lookup::compile(Arc::new(entry.snapshot.clone())).unwrap();
        file.case(&snapshot_case(&entry.name, &entry.bytes, &lookup));
    }
    file.text(
        "sections hash to checksum, decode to header, transition and members, and answer lookups: \
         hash, slot and read set of a key, owner first",
    )
}

fn delta_cases(rings: &Rings) -> String {
    let mut file = File::default();
    for (base, delta, to) in deltas::pairs(rings) {
        file.case(&DeltaCase {
            name: format!("{} -> {}", base.name, to.name),
            base: &base.name,
            delta: hex::encode(delta.encode_to_vec()),
            to: &to.name,
        });
    }
    file.text("delta, applied to the sections of base, gives the sections of to")
}

fn refusal_cases(rings: &Rings) -> String {
    let mut file = File::default();
    for case in &Refusals::all(rings).cases {
        let (kind, sent) = match &case.sent {
            Sent::Snapshot(bytes) => ("snapshot", SentCase::Snapshot(bytes.into())),
            Sent::Delta(delta) => {
                let delta = hex::encode(delta.encode_to_vec());
                ("delta", SentCase::Delta { delta })
            }
        };
        file.case(&RefusalCase {
            name: &case.name,
            ring: &case.ring,
            cluster: case.cluster.map(|cluster| cluster.to_string()),
            held: case.held,
            kind,
            sent,
            why: case.why,
        });
    }
    file.text(
        "who asked for ring, knows cluster (or none) and holds held (or nothing) refuses what is \
         sent, for the reason why, and keeps held",
    )
}

fn folder() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("vectors")
}

#[test]
fn stored_snapshot_vectors_match_this_build() {
    for (name, made) in all() {
        assert!(
            made.len() < MAX_FILE_BYTES,
            "proto/vectors/{name}: {} bytes",
            made.len()
        );
        let path = folder().join(name);
        if std::env::var_os("UPDATE_VECTORS").is_some() {
            std::fs::write(&path, &made).unwrap();
        }
        let stored = std::fs::read_to_string(&path).unwrap_or_default();
        let (mut stored_lines, mut made_lines) = (stored.lines(), made.lines());
        for line in 1.. {
            let (stored, made) = (stored_lines.next(), made_lines.next());
            // The lines are long, so show only their beginnings.
            let shown =
                |line: Option<&str>| line.map(|line| line.chars().take(200).collect::<String>());
            assert!(
                stored == made,
                "proto/vectors/{name}:{line}: a changed protocol, or `cargo x vectors`\n{:?}\n{:?}",
                shown(stored),
                shown(made)
            );
            if made.is_none() {
                break;
            }
        }
        assert_eq!(
            stored, made,
            "proto/vectors/{name} differs in its line ends"
        );
    }
}

/// Clients in other languages rely on these vectors as their conformance suite.
#[test]
fn the_test_vectors_have_at_least_2000_cases() {
    let mut total = 0;
    for entry in std::fs::read_dir(folder()).unwrap() {
        let path = entry.unwrap().path();
        if path
            .extension()
            .is_some_and(|extension| extension == "json")
        {
            let text = std::fs::read_to_string(&path).unwrap();
            let file: serde_json::Value = serde_json::from_str(&text).unwrap();
            let count = file["cases"].as_array().unwrap().len();
            println!("{:>6}  {}", count, path.file_name().unwrap().display());
            total += count;
        }
    }
    println!("{total:>6}  cases in all");
    assert!(total >= 2_000, "{total} cases");
    let rings = Rings::all();
    let (deltas, refusals) = (deltas::pairs(&rings), Refusals::all(&rings).cases);
    assert!(
        rings.entries.len() >= 100,
        "{} snapshots",
        rings.entries.len()
    );
    assert!(deltas.len() >= 100, "{} deltas", deltas.len());
    assert!(refusals.len() >= 300, "{} refusals", refusals.len());
}

/// The files refer to snapshots by name, and failures are reported by name.
#[test]
fn test_vector_names_are_unique() {
    let rings = Rings::all();
    let snapshots: Vec<_> = rings
        .entries
        .iter()
        .map(|entry| entry.name.clone())
        .collect();
    let refusals: Vec<_> = Refusals::all(&rings)
        .cases
        .into_iter()
        .map(|case| case.name)
        .collect();
    for mut names in [snapshots, refusals] {
        names.sort();
        let count = names.len();
        names.dedup();
        assert_eq!(names.len(), count);
    }
}

/// Numbers that may exceed 2^53 must be strings, because some JSON parsers read numbers as doubles.
#[test]
fn json_numbers_in_snapshot_vectors_fit_in_a_double() {
    fn through_doubles(value: &serde_json::Value) {
        match value {
            serde_json::Value::Number(number) => {
                let exact = number.as_u64().unwrap();
                assert!(exact < 1 << 53, "{exact} is written as a number");
            }
            serde_json::Value::Array(values) => values.iter().for_each(through_doubles),
            serde_json::Value::Object(fields) => fields.values().for_each(through_doubles),
            _ => {}
        }
    }
    for text in all().values() {
        through_doubles(&serde_json::from_str(text).unwrap());
    }
}

// -- this build passes every case -------------------------------------------------------------

fn expect<'a>(ring: &'a RingName, cluster: Option<ClusterId>, held: Option<&Entry>) -> Expect<'a> {
    Expect {
        cluster_id: cluster,
        ring,
        held: held.map(|entry| {
            let checksum = Checksum(entry.bytes.checksum[..].try_into().unwrap());
            (entry.snapshot.generation, entry.snapshot.epoch, checksum)
        }),
    }
}

#[test]
fn every_snapshot_vector_is_accepted_and_decodes_correctly() {
    let rings = Rings::all();
    for entry in &rings.entries {
        let snapshot = &entry.snapshot;
        let expect = expect(&snapshot.ring, Some(snapshot.cluster_id), None);
        assert_eq!(
            verify_and_decode(&entry.bytes, expect).as_ref(),
            Ok(snapshot),
            "{}",
            entry.name
        );
        assert_eq!(
            crate::common::checksum_of(&entry.bytes),
            entry.bytes.checksum,
            "{}",
            entry.name
        );
    }
    // A receiver that has one epoch of a history must accept the next.
    for pair in rings.entries.windows(2) {
        if let [previous, next] = pair
            && previous.history == next.history
            && follows(&previous.snapshot, &next.snapshot)
        {
            let expect = expect(
                &previous.snapshot.ring,
                Some(previous.snapshot.cluster_id),
                Some(previous),
            );
            let taken: Result<Snapshot, DecodeError> = verify_and_decode(&next.bytes, expect);
            assert!(taken.is_ok(), "{}: {taken:?}", next.name);
        }
    }
}

fn follows(previous: &Snapshot, next: &Snapshot) -> bool {
    let place = |snapshot: &Snapshot| (snapshot.generation, snapshot.epoch);
    previous.ring == next.ring && place(previous) < place(next)
}

#[test]
fn every_delta_vector_produces_its_target_snapshot() {
    let rings = Rings::all();
    for (base, delta, to) in deltas::pairs(&rings) {
        // Round-trip the delta through its wire encoding.
        let delta = v1::Delta::decode(&delta.encode_to_vec()[..]).unwrap();
        let expect = expect(
            &base.snapshot.ring,
            Some(base.snapshot.cluster_id),
            Some(base),
        );
        let (bytes, snapshot) = delta::apply(base.held(), &delta, expect).unwrap();
        assert_eq!(bytes, to.bytes, "{} -> {}", base.name, to.name);
        assert_eq!(snapshot, to.snapshot, "{} -> {}", base.name, to.name);
    }
}

#[test]
fn every_invalid_vector_is_rejected_with_its_expected_reason() {
    let rings = Rings::all();
    let mut reasons = BTreeMap::new();
    for case in Refusals::all(&rings).cases {
        let held = case.held.map(|name| rings.named(name));
        let ring = RingName::new(&case.ring).unwrap();
        let expect = expect(&ring, case.cluster, held);
        let found = match &case.sent {
            Sent::Snapshot(bytes) => verify_and_decode(bytes, expect).map_err(|error| error.kind()),
            Sent::Delta(delta) => {
                let held = held.expect("a delta is applied to something").held();
                let led = delta::apply(held, delta, expect);
                led.map(|(_, snapshot)| snapshot)
                    .map_err(|error| error.kind())
            }
        };
        assert_eq!(found.err(), Some(case.why), "{}", case.name);
        *reasons.entry(case.why).or_insert(0) += 1;
    }
    println!("{reasons:?}");
    // Every kind of `DecodeError` and `DeltaError` that routing can encounter.
    let words = [
        "base",
        "checksum",
        "cluster",
        "fork",
        "format",
        "length",
        "malformed",
        "not_newer",
        "predecessor",
        "ring",
        "sense",
        "unknown_hash",
        "unknown_layout",
        "unknown_state",
    ];
    assert!(reasons.keys().eq(words.iter()), "{reasons:?}");
}
