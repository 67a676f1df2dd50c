//! The strategies of running rings, against naive models on seeded clusters.

use annulus_ring::{
    Handle, HashName, NodeId, Placement, Strategy, Weight, Zone,
    hash::mix64,
    log,
    rendezvous::node_hash,
    strategy::{MAX_RING_TOKENS, MAX_TOKEN_COUNT, Node, StrategyError},
};

use crate::common::owners;

const BITS: u8 = 6;
const TOKENS: Strategy = Strategy::Tokens { count: 8 };
const RANKED: [Strategy; 2] = [TOKENS, Strategy::Rendezvous];

fn node(at: u16, zone: u16, weight: u32) -> Node {
    Node {
        node_id: NodeId::new(format!("n{at}")).unwrap(),
        handle: Handle(at),
        zone: Zone::new(format!("z{zone}")).unwrap(),
        weight: Weight::new(weight).unwrap(),
    }
}

fn equal(count: u16) -> Vec<Node> {
    (0..count).map(|at| node(at, at % 3, 100)).collect()
}

/// Calls `check(seed, rf, nodes)` for every rf and 1 to 8 zones, with uneven zones and weights.
fn for_each_cluster(check: impl Fn(u64, u8, &[Node])) {
    let mut seed = 0;
    for rf in 1..=7 {
        for zones in 1..=8 {
            for extra in [0, 3, 9] {
                seed = mix64(seed ^ 1);
                let nodes = (0..zones + extra).map(|at| {
                    let random = mix64(seed ^ u64::from(at));
                    let weight = [0, 1, 50, 100, 330][(random % 5) as usize];
                    if at < zones {
                        node(at, at, weight.max(1))
                    } else {
                        node(at, (random >> 48) as u16 % zones, weight)
                    }
                });
                check(seed, rf, &nodes.collect::<Vec<_>>());
            }
        }
    }
}

fn naive(strategy: Strategy, seed: u64, rf: u8, nodes: &[Node], hash: u64) -> Vec<Handle> {
    let mut ranked: Vec<_> = nodes
        .iter()
        .filter(|node| node.weight != Weight::ZERO)
        .collect();
    ranked.sort_by_key(|node| &node.node_id);
    ranked.sort_by_cached_key(|node| {
        if strategy == Strategy::Rendezvous {
            let bid = mix64(hash ^ node_hash(HashName::Xxh3_64, seed, &node.node_id));
            return (u128::from(log::cost(bid)) << 64) / u128::from(node.weight.get());
        }
        let tokens = strategy.tokens(seed, &node.node_id, node.weight);
        let distances = tokens.iter().map(|token| token.0.wrapping_sub(hash));
        distances.min().unwrap().into()
    });
    // The nth node of a zone is taken in round n.
    let round = |at: &usize| {
        ranked[..*at]
            .iter()
            .filter(|node| node.zone == ranked[*at].zone)
            .count()
    };
    let mut order: Vec<_> = (0..ranked.len()).collect();
    order.sort_by_key(round);
    order
        .iter()
        .take(rf.into())
        .map(|at| ranked[*at].handle)
        .collect()
}

#[test]
fn tables_match_a_naive_ranking() {
    for_each_cluster(|seed, rf, nodes| {
        for strategy in RANKED {
            let table = strategy.table(seed, BITS, rf, nodes).unwrap();
            for slot in table.slots() {
                let last_hash = (u64::from(slot.0) << (64 - BITS)) | (u64::MAX >> BITS);
                let expected = naive(strategy, seed, rf, nodes, last_hash);
                assert_eq!(table.list(slot), expected, "{strategy}, seed {seed}");
            }
        }
    });
}

#[test]
fn the_token_reported_for_a_slot_belongs_to_its_owner() {
    for_each_cluster(|seed, rf, nodes| {
        let mut placement = Placement::default();
        for node in nodes {
            let tokens = TOKENS.tokens(seed, &node.node_id, node.weight);
            placement.tokens.insert(node.node_id.clone(), tokens);
        }
        let table = TOKENS.table(seed, BITS, rf, nodes).unwrap();
        for slot in table.slots() {
            let owner = &nodes[usize::from(table.list(slot)[0].0)];
            assert_eq!(placement.token_of(slot, BITS).unwrap().1, &owner.node_id);
        }
    });
}

#[test]
fn join_order_and_handles_do_not_matter() {
    for_each_cluster(|seed, rf, nodes| {
        let mut shuffled = nodes.to_vec();
        shuffled.sort_by_key(|node| mix64(!seed ^ u64::from(node.handle.0)));
        for (at, node) in (0..).zip(&mut shuffled) {
            node.handle = Handle(at);
        }
        for strategy in RANKED {
            let names = |nodes: &[Node]| {
                let table = strategy.table(seed, BITS, rf, nodes).unwrap();
                let handles = table.slots().flat_map(|slot| table.list(slot));
                handles
                    .map(|handle| nodes[usize::from(handle.0)].node_id.clone())
                    .collect::<Vec<_>>()
            };
            assert_eq!(names(nodes), names(&shuffled), "{strategy}, seed {seed}");
        }
    });
}

/// In reverse, this also covers a drain and a lower weight.
#[test]
fn a_join_or_a_higher_weight_moves_slots_only_to_that_node() {
    for_each_cluster(|seed, rf, nodes| {
        let joined = [nodes, &[node(99, (seed % 9) as u16, 100)]].concat();
        let heavier = [&[node(0, 0, 500)], &nodes[1..]].concat();
        for strategy in RANKED {
            let before = strategy.table(seed, BITS, rf, nodes).unwrap();
            for (changed, nodes) in [(Handle(99), &joined), (Handle(0), &heavier)] {
                let after = strategy.table(seed, BITS, rf, nodes).unwrap();
                for slot in before.slots() {
                    let (old, new) = (before.list(slot), after.list(slot));
                    let minimal = [old[0], changed].contains(&new[0])
                        && new
                            .iter()
                            .all(|node| *node == changed || old.contains(node));
                    assert!(minimal, "{strategy}, seed {seed}: {old:?} to {new:?}");
                }
            }
        }
    });
}

#[test]
fn jump_moves_slots_only_to_the_new_bucket() {
    let table = |count| Strategy::Jump.table(5, 10, 1, &equal(count)).unwrap();
    for count in 1..20 {
        let changes = annulus_ring::placement::diff(&table(count), &table(count + 1));
        assert!(!changes.is_empty());
        assert!(
            changes
                .iter()
                .all(|change| change.to[..] == [Handle(count)])
        );
    }
}

#[test]
fn token_counts_follow_the_weight() {
    let count = |weight| TOKENS.token_count(Weight::new(weight).unwrap());
    assert_eq!([0, 1, 99, 100, 250].map(count), [0, 1, 7, 8, 20]);
}

#[test]
fn strategy_size_limits_are_enforced_at_their_exact_values() {
    let refusal = |strategy: Strategy, nodes: &[Node]| strategy.table(0, 20, 1, nodes).unwrap_err();
    let weights = |count| equal(count).into_iter().map(|node| node.weight);
    for count in [0, MAX_TOKEN_COUNT + 1, u32::MAX] {
        assert_eq!(
            refusal(Strategy::Tokens { count }, &equal(1)),
            StrategyError::TokenCount(count)
        );
    }
    let most = Strategy::Tokens {
        count: MAX_TOKEN_COUNT,
    };
    assert_eq!(most.check(20, weights(32)), Ok(()));
    assert_eq!(
        refusal(most, &equal(33)),
        StrategyError::TooManyTokens(MAX_RING_TOKENS + 16_384)
    );
    assert_eq!(Strategy::Rendezvous.check(20, weights(64)), Ok(()));
    assert_eq!(
        refusal(Strategy::Rendezvous, &equal(65)),
        StrategyError::TooManyPairs(65 << 20)
    );
    for strategy in RANKED {
        for nodes in [&[][..], &[node(0, 0, 0)], &[node(0, 0, 1), node(0, 1, 1)]] {
            assert!(matches!(refusal(strategy, nodes), StrategyError::Nodes(_)));
        }
    }
    assert!(matches!(
        refusal(Strategy::Jump, &[]),
        StrategyError::Nodes(_)
    ));
}

/// The mean is 136.5 slots. The bounds are about four standard deviations of a random assignment.
#[test]
fn owners_are_balanced_at_120_nodes() {
    for name in ["tokens", "rendezvous", "jump"] {
        let strategy: Strategy = name.parse().unwrap();
        let owned = owners(&strategy.table(0, 14, 1, &equal(120)).unwrap());
        assert_eq!(owned.len(), 120);
        assert!(
            owned.values().all(|slots| (90..=183).contains(slots)),
            "{name}: {owned:?}"
        );
    }
}
