//! Simulations of running rings.

use annulus_ring::{Handle, HashName, List, NodeId, Slot, Strategy, Weight, Zone, strategy::Node};
use annulus_simulate::{
    InputError,
    compare::{ComparisonConfig, compare_live},
    layout::Map,
    progress::Silent,
    report::{Extras, Simulation, simulate},
    scenario::{Options, Plan},
};

const LAYOUTS: [&str; 4] = ["jump", "rendezvous", "tokens", "slots"];

fn plan(layout: &str, more: &str) -> Result<Plan, InputError> {
    let common = "live = true\nnodes = 6\nslot_bits = 8\nseed = 7\nkey_count = 2000";
    let text = format!("{common}\nlayout = {layout:?}\n{more}");
    toml::from_str::<Options>(&text).expect("a scenario").plan()
}

fn run(layout: &str, more: &str, sweep: bool) -> Result<Simulation, InputError> {
    let timing = false;
    simulate(&plan(layout, more)?, Extras { sweep, timing }, &Silent)
}

#[test]
fn live_mode_places_keys_exactly_as_a_running_ring_does() {
    let nodes = Vec::from_iter((0..6).map(|at| Node {
        node_id: NodeId::new(format!("n{}", at + 1)).expect("a name"),
        handle: Handle(at),
        zone: Zone::new(format!("z{}", at % 3 + 1)).expect("a name"),
        weight: Weight::new(100).expect("a weight"),
    }));
    for layout in LAYOUTS {
        let plan = plan(layout, "hash = 'siphash-2-4'").expect("a plan");
        let hash: HashName = "siphash-2-4".parse().expect("a hash");
        let strategy: Strategy = layout.parse().expect("a strategy");
        let rf = if layout == "jump" { 1 } else { 3 };
        let table = strategy.table(7, 8, rf, &nodes).expect("a table");
        let map = Map::build(plan.settings, &plan.nodes, None).expect("a map");
        let mut list = List::new();
        for key in (0..2_000_u32).map(u32::to_le_bytes) {
            map.list(&key, &mut list);
            let slot = Slot::of(hash.hash(7, &key), 8);
            assert_eq!(&list[..], table.list(slot), "{layout}");
        }
    }
}

#[test]
fn the_slots_layout_in_live_mode_does_not_depend_on_the_order_of_the_initial_nodes() {
    let mut plan = plan("slots", "").expect("a plan");
    let owners = |plan: &Plan| {
        let map = Map::build(plan.settings, &plan.nodes, None).expect("a map");
        let mut list = List::new();
        Vec::from_iter((0..=u8::MAX).map(|key| {
            map.list(&[key], &mut list);
            plan.nodes[usize::from(list[0].0)].name.clone()
        }))
    };
    let sorted = owners(&plan);
    plan.nodes.reverse();
    for (at, node) in (0..).zip(&mut plan.nodes) {
        node.handle = Handle(at);
    }
    assert_eq!(owners(&plan), sorted);
}

#[test]
fn the_default_simulated_membership_changes_move_keys_on_every_layout() {
    for layout in LAYOUTS {
        let events = run(layout, "", false).expect("a report").events;
        assert_eq!(events.len(), if layout == "jump" { 2 } else { 5 });
        assert!(events.iter().all(|event| event.keys > 0.0), "{layout}");
    }
}

#[test]
fn the_comparison_of_slot_and_token_counts_agrees_with_the_main_simulation() {
    for layout in ["tokens", "jump"] {
        let report = run(layout, "events = []", true).expect("a report");
        let row = report.sweep.iter().find(|row| row.pieces == 256);
        assert_eq!(
            row.expect("a row").keys.cv.to_bits(),
            report.balance[0].owned_keys.cv.to_bits()
        );
    }
}

#[test]
fn live_mode_rejects_settings_that_running_rings_do_not_support() {
    for (layout, more, reason) in [
        ("ketama", "", "for a running ring"),
        ("slots", "hash = 'fnv1a'", "running rings support"),
        ("slots", "tokens = 8", "--layout tokens"),
        ("tokens", "tokens = 0", "1 to 16384"),
        ("tokens", "tokens = 16385", "1 to 16384"),
        ("tokens", "events = ['weight n1 1000000']", "at most 524288"),
        ("jump", "rf = 2", "only rf 1"),
        ("jump", "weights = [100, 200]", "same weight"),
        ("jump", "events = ['drain n5']", "only the last node, n6"),
        ("jump", "events = ['fail n2, join +1']", "cannot remove n2"),
    ] {
        let error = run(layout, more, false).expect_err(reason).to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn the_compare_and_simulate_commands_agree_in_live_mode() {
    let Plan {
        nodes,
        settings,
        source,
        ..
    } = plan("slots", "").expect("a plan");
    let contest = ComparisonConfig {
        nodes,
        hash: settings.hash,
        seed: settings.seed,
        slot_bits: 8,
        source,
        timing: false,
    };
    let comparison = compare_live(&contest, None, &Silent).expect("a comparison");
    assert_eq!(comparison.layouts.len(), LAYOUTS.len());
    for (layout, row) in LAYOUTS.into_iter().zip(comparison.layouts) {
        let report = run(layout, "rf = 1\nevents = ['drain n6']", false).expect("a report");
        assert_eq!(row.name, report.run.layout);
        assert!((row.leave - report.events[0].keys).abs() < 1e-9, "{layout}");
    }
}
