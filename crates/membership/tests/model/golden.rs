//! The golden tables: every state change that the model has seen, and each command's result at each step.
//! `cargo x golden` (`UPDATE_GOLDEN=1`) regenerates them. A changed line means a changed lifecycle.

use std::{collections::BTreeSet, fs, path::PathBuf};

use annulus_membership::Outcome;
use annulus_ring::Step;

use super::{
    coverage::{Coverage, Edge, rejection_name},
    episode, moves,
    suite::World,
    verb,
};

fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/model/golden")
        .join(name)
}

/// Compares `text` with the golden file, or rewrites the file if `UPDATE_GOLDEN` is set.
fn compare(name: &str, text: &str) {
    let path = path(name);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(&path, text).unwrap();
        return;
    }
    let written = fs::read_to_string(&path).unwrap_or_default();
    assert!(
        written == text,
        "{} differs; it is now:\n{text}\n(`cargo x golden` writes it)",
        path.display()
    );
}

/// Checks that the run saw only the state changes in `golden/edges.txt`. A long run must see all of them.
pub fn edges_match_golden(coverage: &Coverage, is_long: bool) {
    let line = |(from, by, to): &Edge| format!("{from:<14} {by:<10} {to}");
    let mut nodes: BTreeSet<String> = coverage.node_edges.keys().map(line).collect();
    let mut steps: BTreeSet<String> = coverage.step_edges.keys().map(line).collect();
    if !is_long {
        // A short run may miss rare state changes.
        let written = fs::read_to_string(path("edges.txt")).unwrap_or_default();
        let (of_nodes, of_steps) = written.split_once("# steps\n").unwrap_or_default();
        let lines = |text: &str| -> BTreeSet<String> {
            let lines = text.lines().filter(|line| !line.is_empty());
            lines
                .filter(|line| !line.starts_with('#'))
                .map(str::to_owned)
                .collect()
        };
        nodes.extend(lines(of_nodes));
        steps.extend(lines(of_steps));
    }
    let joined =
        |lines: BTreeSet<String>| -> String { lines.into_iter().map(|line| line + "\n").collect() };
    let text = format!(
        "# Every way in which a node's state and a transition's step change, and the command that\n\
         # does it: `-` is no member or no transition; `gone` leaves nothing, `removed` is final for\n\
         # the incarnation. Written anew, and shortened, by `UPDATE_GOLDEN=1 cargo x model`.\n\n\
         # node states\n{}\n# steps\n{}",
        joined(nodes),
        joined(steps)
    );
    compare("edges.txt", &text);
}

/// A join and a drain, so that every step has incoming replicas, outgoing replicas and an outgoing owner.
const SCRIPT: &str = "
upgrades
ring bits=2 rf=3
agent n0 z1 100
agent n1 z2 100
agent n2 z3 100
agent n3 z2 100
agent n4 z3 100
agent n5 z1 0
found accept n0 n1 n2
join n3
drain n1
";

/// The moves tried at each step, in addition to every forged command.
const MOVES_TO_TRY: &[&str] = &[
    "leads",
    "join n4",
    "join n3",
    "join nobody",
    "drain n2",
    "drain n1",
    "weight n2 50",
    "weight n2 0",
    "replace n2 n4",
    "replace n2 n5",
    "abort 1",
    "abort 2",
    "abort 7",
    "settle",
    "pause a look",
    "resume",
    "hold an audit",
    "unhold",
];

/// The script's world at `step`, after all nodes have reported. With `None`, no transition has started.
fn at(step: Option<Step>) -> World {
    let mut moves = verb::parse(SCRIPT).unwrap();
    if step.is_none() {
        moves.retain(|next| !["join", "drain"].contains(&next.verb().name));
    }
    let (mut world, violation) = episode::replay(&moves, None);
    assert_eq!(violation, None);
    let running = |world: &World| {
        let transition = world.ring_state()?.transition.as_ref()?;
        Some(transition.step)
    };
    let soon = if step == Some(Step::FlippingBack) {
        Some(Step::Switched)
    } else {
        step
    };
    for _ in 0..60 {
        world.all_nodes_act();
        if soon.is_none() || running(&world) == soon {
            break;
        }
        world.leader_acts();
        world.now_ms += 500;
    }
    if step == Some(Step::FlippingBack) {
        verb::Move::parse("abort 2").unwrap().act(&mut world);
        world.all_nodes_act();
    }
    assert_eq!(running(&world), step, "the story does not get there");
    assert_eq!(world.violation, None);
    world
}

/// The result of a move: the new step (as in "-> joint"), "yes" if the step stays, or the rejection.
fn tried(mut world: World, step: Option<Step>, line: &str) -> String {
    world.last = None;
    verb::Move::parse(line).unwrap().act(&mut world);
    match &world.last {
        None => "-".to_owned(),
        Some(Outcome::Rejected(rejection)) => rejection_name(rejection),
        Some(Outcome::Applied(_)) => {
            let now = world
                .ring_state()
                .unwrap()
                .transition
                .as_ref()
                .map(|transition| transition.step);
            match now {
                now if now == step => "yes".to_owned(),
                Some(now) => format!("-> {now}"),
                None if step == Some(Step::Switched) => "-> settled".to_owned(),
                None => "-> aborted".to_owned(),
            }
        }
    }
}

#[test]
fn each_command_at_each_step_gives_the_result_in_the_golden_table() {
    let steps: Vec<_> = std::iter::once(None)
        .chain(Step::ALL.into_iter().map(Some))
        .map(|step| (step, at(step)))
        .collect();
    let mut text = String::from(
        "# What each command gives at each step (0: nothing moves; 9: flipping back), everybody\n\
         # having reported: `yes` leaves the step, `-` has nothing to be said of.\n",
    );
    let forged = moves::forgeries::all().map(|(name, _)| format!("forges {name} 0"));
    let lines = MOVES_TO_TRY
        .iter()
        .map(|line| (*line).to_owned())
        .chain(forged);
    for line in lines {
        let mut given: Vec<(String, u8, u8)> = Vec::new();
        for (step, world) in &steps {
            let answer = tried(world.clone(), *step, &line);
            let number = step.map_or(0, Step::number);
            match given.last_mut().filter(|(last, ..)| *last == answer) {
                Some((_, _, to)) => *to = number,
                None => given.push((answer, number, number)),
            }
        }
        text.push_str(&format!("\n{line}\n"));
        for (answer, from, to) in given {
            let range = if from == to {
                from.to_string()
            } else {
                format!("{from}-{to}")
            };
            text.push_str(&format!("    {range:<4} {answer}\n"));
        }
    }
    compare("steps.txt", &text);
}
