//! Repartitions and moves of single replicas: what their episodes reach, and which faults they detect.

use annulus_membership::{Outcome, Rejection, slots_at_risk};
use annulus_ring::NodeId;

use super::{
    coverage::Coverage,
    episode::{
        self,
        level_two::{PERIOD, REPARTITIONS, SINGLE_REPLICAS},
    },
    run::{number, tell},
    verb::{self, Move},
};

/// Episodes of each kind in an ordinary run; `ANNULUS_MODEL_ROUNDS` changes it.
const ROUNDS: u64 = 24;

fn numbers(kind: u64) -> impl Iterator<Item = u64> {
    (0..number("ANNULUS_MODEL_ROUNDS", ROUNDS)).map(move |round| round * PERIOD + kind)
}

/// Plays the episodes of one kind, and checks that they reach each of `rows`.
fn reaches(kind: u64, rows: &[&str]) {
    let seed = number("ANNULUS_MODEL_SEED", 1);
    let mut coverage = Coverage::default();
    for number in numbers(kind) {
        let run = episode::play(seed, number, None);
        if let Some(violation) = run.violation {
            tell(seed, number, run.moves, violation);
        }
        coverage.add(run.coverage);
    }
    println!("{}", coverage.sum());
    for row in rows {
        let count = coverage.count(row);
        println!("{row:<50} {count:>8}");
        // A short run with another seed may miss a row.
        assert!(count > 0 || seed != 1, "no episode reached {row:?}");
    }
}

/// The invariant that the first failing episode violates when its nodes have the fault `mutant`.
fn detects(kind: u64, mutant: &str) -> Option<&'static str> {
    numbers(kind).find_map(|number| {
        let mut moves = episode::play(1, number, None).moves;
        moves.insert(0, Move::parse(&format!("mutant {mutant}")).unwrap());
        Some(episode::replay(&moves, None).1?.promise)
    })
}

#[test]
#[ignore = "slow"]
fn every_invariant_holds_through_repartitions() {
    reaches(
        REPARTITIONS,
        &[
            "copying --BeginCutover--> stopped",
            "stopped --FinishConversion--> cut over",
            "stopped --AbortConversion--> copying",
            "copying --AbortRepartition--> canceled",
            "stopped --AbortRepartition--> canceled",
            "copying --Change--> canceled",
            "copying --HandOvers--> new owner",
            "copying --Adopt--> restored",
            "stopped --Adopt--> restored",
            "cut over --Permit--> proven",
            "Repartitioning",
            "NotRepartitioning",
            "CannotRepartition",
            "Evidence/Session",
        ],
    );
}

#[test]
#[ignore = "slow"]
fn every_invariant_holds_while_single_replicas_move() {
    reaches(
        SINGLE_REPLICAS,
        &[
            "sealed --Advance--> switched",
            "sealed --Unseal--> verified",
            "sealed --Abort--> ended",
            "sealed --Adopt--> restored",
            "moved --Abort--> flipping_back",
            "moved --Advance--> ended",
            "rf 1 --Advance--> more",
            "more --Advance--> rf 1",
            "SingleReplica",
        ],
    );
}

#[test]
#[ignore = "slow"]
fn a_cutover_without_the_last_records_is_detected() {
    assert_eq!(detects(REPARTITIONS, "no-flush"), Some("CUTOVER"));
}

#[test]
#[ignore = "slow"]
fn a_switch_without_the_seal_is_detected() {
    assert_eq!(detects(SINGLE_REPLICAS, "no-seal"), Some("ONE-OWNER"));
}

/// The realignment after the slot count doubles has no change that an operator could abort.
#[test]
fn a_realignment_ends_once_its_dead_new_owner_is_removed() {
    let script = format!(
        "ring bits=2 rf=2 soak=2000 grace=300\n{}found accept n0 n1 n2\njoin n3 accept\nupgrades\n\
         replication 1 1 1 accept\nweight n0 200\nlayout tokens:8\nrests\nconvert double\n{}\
         leads\ngoes\ndies n2\nwaits\nremove n2",
        (0..4)
            .map(|at| format!("agent n{at} z1 100\n"))
            .collect::<String>(),
        "goes\n".repeat(7),
    );
    let (mut world, _) = episode::replay(&verb::parse(&script).unwrap(), None);
    let refusal = &world.last;
    assert!(
        matches!(
            refusal,
            Some(Outcome::Rejected(Rejection::NoSurvivor { .. }))
        ),
        "{refusal:?}"
    );

    let dead = NodeId::new("n2").unwrap();
    let (_, lost) = slots_at_risk(world.ring_state().unwrap(), &dead).unwrap();
    let lost = lost
        .slots()
        .map(|slot| slot.to_string())
        .collect::<Vec<_>>()
        .join("+");
    for line in [&format!("remove n2 empty={lost} stopped=ops"), "rests"] {
        world.step(&Move::parse(line).unwrap());
    }
    assert_eq!(world.violation, None);
    assert!(!world.ring_state().unwrap().members.contains_key(&dead));
}
