//! Snapshots, deltas and tables of token, rendezvous and jump rings.

use std::{collections::BTreeMap, sync::Arc};

use annulus_proto::{
    delta::{self, Held},
    snapshot::{encode, placement, verify_and_decode},
    v1,
};
use annulus_ring::{
    Checksum, HashName, Lookup, MemberState, Placement, Replication, SlotTable, Snapshot, Step,
    Strategy, Token, Transition, TransitionId, Weight, Zone, placement::diff, strategy::Node,
};
use prost::Message;
use serde::Serialize;

use super::{
    expect,
    file::{File, SnapshotCase, hex64, snapshot_case},
};
use crate::common::{checksum_of, member, small};

struct Published {
    snapshot: Snapshot,
    placement: Placement,
    bytes: v1::SnapshotBytes,
}

impl Published {
    fn new(snapshot: &Snapshot, strategy: Strategy) -> Self {
        let mut placement = Placement::default();
        placement.strategy = strategy;
        for member in &snapshot.members {
            let node = member.node_id.clone();
            let tokens = strategy.tokens(snapshot.layout.seed, &node, member.weight);
            if !tokens.is_empty() {
                placement.tokens.insert(node, tokens);
            } else if strategy == Strategy::Jump && member.state == MemberState::Active {
                placement.buckets.insert(node, member.handle.0.into());
            }
        }
        Self {
            bytes: encode(snapshot, &placement).message(),
            snapshot: snapshot.clone(),
            placement,
        }
    }

    fn next(&self, change: impl FnOnce(&mut Snapshot)) -> Self {
        let mut next = self.snapshot.clone();
        next.epoch = next.epoch.next();
        next.previous_checksum = Checksum(self.bytes.checksum[..].try_into().unwrap());
        change(&mut next);
        Self::new(&next, self.placement.strategy)
    }

    fn held(&self) -> Held<'_> {
        Held {
            bytes: &self.bytes,
            snapshot: &self.snapshot,
        }
    }

    fn edit<M: Message + Default>(&mut self, at: usize, change: impl FnOnce(&mut M)) {
        let mut section = M::decode(self.bytes.sections[at].clone()).unwrap();
        change(&mut section);
        self.bytes.sections[at] = section.encode_to_vec().into();
        self.bytes.checksum = checksum_of(&self.bytes);
    }
}

const BITS: u8 = 7;
const TOKENS: Strategy = Strategy::Tokens { count: 8 };
/// Sorts before every other member.
const JOINER: &str = "joiner";

fn table(snapshot: &Snapshot, strategy: Strategy) -> SlotTable {
    let mut nodes: Vec<_> = snapshot.members.iter().map(Node::from).collect();
    nodes.sort_by_key(|node| node.handle);
    let layout = &snapshot.layout;
    strategy
        .table(layout.seed, BITS, layout.replication.rf, &nodes)
        .unwrap()
}

/// A ring without a transition, with one node per character of `zones`. The weights repeat.
fn ring(strategy: Strategy, rf: u8, zones: &str, weights: &[u32]) -> Published {
    let mut snapshot = small();
    snapshot.transition = None;
    snapshot.members.clear();
    for ((handle, zone), weight) in (0..).zip(zones.chars()).zip(weights.iter().cycle()) {
        let mut member = member(&format!("n{handle}"), handle);
        member.zone = Zone::new(format!("z{zone}")).unwrap();
        member.weight = Weight::new(*weight).unwrap();
        snapshot.members.push(member);
    }
    snapshot.members.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    // Tokens must not depend on the key hash.
    snapshot.layout.hash = "md5-64".parse::<HashName>().unwrap();
    snapshot.layout.seed = 0xfedc_ba98_7654_3210;
    snapshot.layout.replication = Replication { rf, w: rf, r: 1 };
    snapshot.layout.slots = table(&snapshot, strategy);
    Published::new(&snapshot, strategy)
}

fn join(before: Published) -> [Published; 3] {
    let strategy = before.placement.strategy;
    let joining = before.next(|next| {
        next.members
            .insert(0, member(JOINER, next.members.len() as u16));
        next.members[0].state = MemberState::Joining;
        next.transition = Some(Transition {
            id: TransitionId(1),
            step: Step::Prepared,
            target: diff(&next.layout.slots, &table(next, strategy)),
            replication: None,
        });
    });
    let joined = joining.next(|next| {
        next.members[0].state = MemberState::Active;
        next.layout.slots = table(next, strategy);
        next.transition = None;
    });
    [before, joining, joined]
}

fn unknown_strategy() -> Published {
    let mut ring = ring(Strategy::Rendezvous, 3, "012", &[100]);
    ring.edit(0, |header: &mut v1::SnapshotHeader| {
        header.strategy = "future".into()
    });
    ring
}

#[derive(Serialize)]
struct Case {
    #[serde(flatten)]
    snapshot: SnapshotCase,
    delta: Option<String>,
    strategy: String,
    token_count: u32,
    tokens: BTreeMap<String, Vec<String>>,
    buckets: BTreeMap<String, u32>,
    slot_tokens: Vec<Option<(String, String)>>,
    table: Option<Vec<Vec<u16>>>,
}

fn case(name: &str, ring: &Published, base: Option<&Published>) -> Case {
    let Published {
        snapshot,
        placement,
        bytes,
    } = ring;
    let header = v1::SnapshotHeader::decode(bytes.sections[0].clone()).unwrap();
    let lookup = Lookup::compile(Arc::new(snapshot.clone())).unwrap();
    let delta = base.map(|base| delta::between(base.held(), ring.held()).expect(name));
    let slots = &snapshot.layout.slots;
    let hexes = |tokens: &[Token]| tokens.iter().map(|token| hex64(token.0)).collect();
    let handles = |slot| slots.list(slot).iter().map(|handle| handle.0).collect();
    let start = |slot| {
        let (token, node) = placement.token_of(slot, BITS)?;
        Some((hex64(token.0), node.to_string()))
    };
    Case {
        snapshot: snapshot_case(name, bytes, &lookup),
        delta: delta.map(|delta| hex::encode(delta.encode_to_vec())),
        strategy: header.strategy,
        token_count: header.token_count,
        tokens: placement
            .tokens
            .iter()
            .map(|(node, tokens)| (node.to_string(), hexes(tokens)))
            .collect(),
        buckets: placement
            .buckets
            .iter()
            .map(|(node, bucket)| (node.to_string(), *bucket))
            .collect(),
        slot_tokens: slots.slots().map(start).collect(),
        table: snapshot
            .transition
            .is_none()
            .then(|| slots.slots().map(handles).collect()),
    }
}

pub fn vectors() -> String {
    let mut file = File::default();
    for (strategy, rf) in [(TOKENS, 3), (Strategy::Rendezvous, 3), (Strategy::Jump, 1)] {
        let name = strategy.name();
        let [before, joining, joined] = join(ring(strategy, rf, &"012".repeat(5), &[100]));
        file.case(&case(name, &before, None));
        file.case(&case(&format!("{name}: joining"), &joining, Some(&before)));
        file.case(&case(&format!("{name}: joined"), &joined, Some(&joining)));
    }
    for strategy in [TOKENS, Strategy::Rendezvous] {
        for (name, rf, zones, weights) in [
            ("weights", 3, "001123", &[100, 1, 250, 99, 30, 0][..]),
            ("one zone", 3, "00000", &[100]),
            ("uneven zones", 5, "0000112", &[100]),
            ("too few nodes", 3, "01", &[100]),
        ] {
            let name = format!("{}: {name}", strategy.name());
            file.case(&case(&name, &ring(strategy, rf, zones, weights), None));
        }
    }
    file.case(&Case {
        table: None,
        ..case("unknown strategy", &unknown_strategy(), None)
    });
    file.text(
        "snapshots with their strategy, tokens, buckets, each slot's first token and the settled \
         table; delta leads from the previous case",
    )
}

#[test]
fn deltas_of_a_join_carry_no_other_members_tokens() {
    let epochs = join(ring(Strategy::Tokens { count: 256 }, 3, "012", &[100]));
    for (from, to) in [(0, 1), (1, 2), (0, 2)] {
        let (from, to) = (&epochs[from], &epochs[to]);
        let delta = delta::between(from.held(), to.held()).unwrap();
        assert_eq!(delta.members.len(), 1);
        let sent = v1::MemberSection::decode(delta.members[0].clone()).unwrap();
        assert_eq!((sent.node_id.as_str(), sent.tokens.len()), (JOINER, 256));
        let expect = expect(&to.snapshot.ring, None, None);
        let (bytes, _) = delta::apply(from.held(), &delta, expect).unwrap();
        assert_eq!(placement(&bytes).unwrap(), to.placement);
    }
}

#[test]
fn layout_strategies_tokens_and_buckets_round_trip_through_a_snapshot() {
    for strategy in [
        Strategy::Slots,
        TOKENS,
        Strategy::Rendezvous,
        Strategy::Jump,
    ] {
        let ring = ring(strategy, 1, "012", &[100]);
        assert_eq!(placement(&ring.bytes), Ok(ring.placement));
    }
}

#[test]
fn the_checksum_covers_tokens() {
    let mut ring = ring(TOKENS, 3, "012", &[100]);
    let original = ring.bytes.checksum.clone();
    ring.edit(1, |member: &mut v1::MemberSection| member.tokens[0] ^= 1);
    ring.bytes.checksum = original;
    let decoded = verify_and_decode(&ring.bytes, expect(&ring.snapshot.ring, None, None));
    assert_eq!(decoded.unwrap_err().kind(), "checksum");
}

#[test]
fn a_snapshot_with_an_unknown_strategy_or_unsorted_tokens_still_routes() {
    let mut unsorted = ring(TOKENS, 3, "012", &[100]);
    unsorted.edit(1, |member: &mut v1::MemberSection| member.tokens.reverse());
    for (ring, kind) in [
        (unsorted, "malformed"),
        (unknown_strategy(), "unknown_strategy"),
    ] {
        assert_eq!(placement(&ring.bytes).unwrap_err().kind(), kind);
        let decoded = verify_and_decode(&ring.bytes, expect(&ring.snapshot.ring, None, None));
        assert_eq!(decoded, Ok(ring.snapshot));
    }
}
