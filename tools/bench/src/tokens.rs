//! A token ring as servers publish it: lookup time against a slots ring, and update cost.

use annulus_client::Client;
use annulus_proto::{
    delta::{self, Held},
    snapshot::encode,
};
use annulus_ring::{
    MemberState, Placement, SlotTable, Snapshot, Step, Strategy, Transition, TransitionId,
    placement::diff, strategy::Node,
};
use prost::Message as _;

use crate::{
    bytes::expect,
    lookup::{SEED, SHORT, client_with, ends, keys},
    report::{Goal, Report},
    setup::{equal, snapshot},
    timing::{Contender, call_ms, contender, race},
};

const BITS: u8 = 14;
const NODES: u16 = 120;
const TOKENS: Strategy = Strategy::Tokens { count: 256 };

pub fn measure(report: &mut Report, quick: bool) {
    lookups(report, if quick { 51 } else { 401 });
    updates(report);
}

/// Builds a ring with no transition in progress, whose nodes have weight 100 and span three zones.
fn ring(strategy: Strategy, nodes: u16) -> (Snapshot, Placement) {
    let specs = equal(3, nodes)
        .into_iter()
        .map(|(node, zone, _)| (node, zone, 100));
    let mut snapshot = snapshot(SlotTable::empty(BITS, 3), &Vec::from_iter(specs), SEED);
    let nodes: Vec<_> = snapshot.members.iter().map(Node::from).collect();
    snapshot.layout.slots = strategy
        .table(SEED, BITS, 3, &nodes)
        .expect("nodes have weight");
    let mut placement = Placement::default();
    placement.strategy = strategy;
    for node in nodes {
        let tokens = strategy.tokens(SEED, &node.node_id, node.weight);
        placement.tokens.insert(node.node_id, tokens);
    }
    (snapshot, placement)
}

fn through(client: &Client) -> Contender<'_> {
    contender("Client::lookup", SHORT, move |keys| {
        let routes = keys
            .iter()
            .map(|key| client.lookup(key).expect("every slot has an owner"));
        routes.map(|route| ends(route.handles())).sum()
    })
}

fn lookups(report: &mut Report, passes: usize) {
    let clients = [TOKENS, Strategy::Slots].map(|strategy| {
        let (snapshot, placement) = ring(strategy, NODES);
        client_with(&snapshot, &placement)
    });
    let mut contenders = clients.each_ref().map(|(_, client)| through(client));
    let times = race(&mut contenders, &keys(), passes);
    report.row(
        "tokens: Client::lookup, token ring / slots ring",
        times[0] / times[1],
        "x",
        Goal::AtMost(1.1),
        format!("{:.1} ns / {:.1} ns", times[0], times[1]),
    );
}

fn updates(report: &mut Report) {
    let (before, old) = ring(TOKENS, NODES);
    let (mut settled, new) = ring(TOKENS, NODES + 1);
    let mut prepared = settled.clone();
    prepared.epoch = before.epoch.next();
    settled.epoch = prepared.epoch.next();
    prepared.members[usize::from(NODES)].state = MemberState::Joining;
    prepared.layout = before.layout.clone();
    prepared.transition = Some(Transition {
        id: TransitionId(1),
        step: Step::Prepared,
        target: diff(&before.layout.slots, &settled.layout.slots),
        replication: None,
    });
    let epochs = [(&before, &old), (&prepared, &new), (&settled, &new)];
    let messages = epochs.map(|(snapshot, placement)| encode(snapshot, placement).message());
    report.row(
        "tokens: snapshot, 120 nodes x 256 tokens, 2^14 slots",
        messages[0].encoded_len() as f64,
        "bytes",
        Goal::None,
        "",
    );
    let held = |at: usize| Held {
        bytes: &messages[at],
        snapshot: epochs[at].0,
    };
    for (from, what) in [(0, "prepared"), (1, "settled")] {
        let delta = delta::between(held(from), held(from + 1)).expect("a delta is small");
        let apply = || delta::apply(held(from), &delta, expect(&before)).expect("a valid delta");
        report.row(
            format!("tokens: delta of a join, {what}"),
            delta.encoded_len() as f64,
            "bytes",
            Goal::None,
            format!("applied and verified in {:.3} ms", call_ms(51, apply)),
        );
    }
}
