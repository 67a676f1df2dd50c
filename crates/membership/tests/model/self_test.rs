//! Tests of the model itself: it replays exactly, detects a planted violation, and shrinks it.

use annulus_membership::{ChangePhase, Command, RingCommand};
use annulus_ring::Step;

use super::{
    episode::{play, replay},
    invariants::Seen,
    shrink::shrink,
    verb,
};

#[test]
#[ignore = "long(sim)"]
fn a_run_replays_identically_from_its_seed_and_from_its_script() {
    for number in 0..4 {
        let (one, two) = (play(7, number, None), play(7, number, None));
        let text = |moves: &[verb::Move]| -> Vec<String> {
            moves.iter().map(ToString::to_string).collect()
        };
        assert_eq!(text(&one.moves), text(&two.moves));
        assert_eq!(one.violation, None);
        let moves = verb::parse(&text(&one.moves).join("\n")).unwrap();
        let (first, _) = replay(&one.moves, None);
        let (again, _) = replay(&moves, None);
        assert_eq!(first.state, again.state, "by its text it is another run");
        assert!(first.state.rings.len() == 1 && first.coverage.accepted > 20);
    }
    let (seven, eight) = (play(7, 0, None), play(8, 0, None));
    let same = seven.moves.len() == eight.moves.len()
        && seven
            .moves
            .iter()
            .zip(&eight.moves)
            .all(|(a, b)| a.to_string() == b.to_string());
    assert!(!same, "another seed gives the same run");
}

/// A deliberately false invariant: no drain is ever rolled back. Violating it takes about a dozen moves.
fn no_drain_rolls_back(seen: &Seen<'_>) -> Result<(), String> {
    let Some((_, after)) = seen.rings() else {
        return Ok(());
    };
    let Some(RingCommand::Abort { change }) = seen.done() else {
        return Ok(());
    };
    let flips = after
        .transition
        .as_ref()
        .is_some_and(|transition| transition.step == Step::FlippingBack);
    let record = &after.changes[change];
    if flips && record.change.kind() == "drain" && matches!(record.phase, ChangePhase::Running(_)) {
        return Err(format!("{:?} flips back", record.change));
    }
    Ok(())
}

#[test]
#[ignore = "long(sim)"]
fn a_planted_violation_is_found_and_shrunk_to_a_minimal_scenario() {
    let planted = Some(no_drain_rolls_back as fn(&Seen<'_>) -> Result<(), String>);
    let (length, short) = (0..600)
        .find_map(|number| {
            let run = play(3, number, planted);
            // Skip long runs, which take minutes to shrink and test nothing more.
            let violation = run.violation.filter(|_| run.moves.len() < 200)?;
            assert_eq!(violation.promise, "PLANTED", "{violation}");
            Some((run.moves.len(), shrink(run.moves, violation, planted)))
        })
        .expect("no run of 600 flips a drain back");
    let scenario = short.scenario();
    assert!(scenario.contains("flips back"), "{scenario}");
    // The scenario needs only the setup, the drain with its steps and handovers, and the abort.
    let count = short.moves.len();
    assert!(
        count < 60 && count < length,
        "{count} of {length} moves:\n{scenario}"
    );
    // The printed scenario violates the same invariant, and every one of its moves is needed for that.
    let moves = verb::parse(&scenario).unwrap();
    let (world, violation) = replay(&moves, planted);
    assert_eq!(violation, Some(short.violation));
    assert_eq!(
        world.coverage.moves as usize, count,
        "it breaks at its last move"
    );
    for left_out in 0..count {
        let mut rest = moves.clone();
        let without = rest.remove(left_out);
        let (_, violation) = replay(&rest, planted);
        assert_eq!(violation, None, "{without} is not needed:\n{scenario}");
    }
}

/// The model skips serialization, so check that every entry would be read back unchanged from the log.
#[test]
#[ignore = "slow"]
fn every_entry_of_a_run_survives_a_serde_round_trip() {
    fn same_after_serde(seen: &Seen<'_>) -> Result<(), String> {
        let bytes = serde_json::to_vec(seen.entry).map_err(|error| error.to_string())?;
        let back: annulus_membership::Entry =
            serde_json::from_slice(&bytes).map_err(|error| error.to_string())?;
        let is_tick = matches!(back.command, Command::Tick { .. });
        if back == *seen.entry || is_tick && back.command == seen.entry.command {
            Ok(())
        } else {
            Err(format!("{back:?}"))
        }
    }
    for number in 0..3 {
        let run = play(5, number, Some(same_after_serde));
        assert_eq!(run.violation, None);
        assert!(run.coverage.entries > 20);
    }
}
