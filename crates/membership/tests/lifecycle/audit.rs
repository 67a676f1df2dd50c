//! The audit trail and revocations.

use annulus_membership::{
    Command, Entry, Outcome, Rejection, RequestDigest, RequestId, RingCommand, RingConfig, State,
    access::MAX_REVOKED,
    audit::{Action, MAX_REJECTED_RECORDS, MAX_RING_RECORDS, Verdict},
};
use annulus_ring::{ClusterId, Epoch, FeatureLevel, RingName};

use crate::assert_rejected;
use crate::support::NEWEST;

fn cluster(level: u32) -> State {
    State {
        cluster_id: Some(ClusterId(1)),
        feature_level: FeatureLevel(level),
        ..State::new()
    }
}

fn apply(state: &mut State, id: Option<u128>, command: Command) -> Result<(), Rejection> {
    let entry = Entry {
        wall_ms: 7,
        request_id: id.map(RequestId),
        command,
    };
    match state.apply(&entry).outcome {
        Outcome::Applied(_) => Ok(()),
        Outcome::Rejected(rejection) => Err(rejection),
    }
}

fn action(ring: Option<&str>) -> Action {
    Action {
        actor: "admin/ann".to_owned(),
        ring: ring.map(|ring| RingName::new(ring).unwrap()),
        ..Action::default()
    }
}

fn create() -> Command {
    let config = RingConfig {
        slot_bits: 2,
        ..RingConfig::default()
    };
    let command = Command::Ring {
        ring: RingName::new("r").unwrap(),
        command: RingCommand::Create {
            config,
            accept: false,
        },
    };
    command.audited(action(Some("r")))
}

fn record(ring: Option<&str>, verdict: Verdict) -> Command {
    Command::Record {
        action: action(ring),
        verdict,
    }
}

fn revoke(identity: &str, actor: &str) -> Command {
    Command::RevokeIdentity {
        identity: identity.to_owned(),
        actor: actor.to_owned(),
        reason: String::new(),
    }
}

fn restore(identity: &str) -> Command {
    Command::RestoreIdentity {
        identity: identity.to_owned(),
    }
}

#[test]
fn a_retried_command_is_recorded_once_with_its_epoch() {
    let mut state = cluster(NEWEST);
    apply(&mut state, Some(1), create()).unwrap();
    apply(&mut state, Some(1), create()).unwrap();
    assert_rejected!(apply(&mut state, Some(2), create()), RingExists);
    let records = state.audit.records();
    assert_eq!(records.len(), 1);
    assert_eq!(records[0].action, action(Some("r")));
    assert_eq!(
        (records[0].wall_ms, records[0].epoch.unwrap().1),
        (7, Epoch(1))
    );
}

#[test]
fn feature_level_1_stores_no_audit_records_or_revocations() {
    let mut state = cluster(1);
    for command in [
        create(),
        record(None, Verdict::DONE),
        revoke("node/a", "admin/ann"),
        restore("node/a"),
    ] {
        assert_rejected!(apply(&mut state, None, command), FeatureLevelTooLow);
    }
    let json = serde_json::to_string(&state).unwrap();
    assert!(
        !json.contains("audit") && !json.contains("revocations"),
        "{json}"
    );
}

#[test]
fn a_flood_of_audit_records_evicts_only_records_of_the_same_class() {
    let mut state = cluster(NEWEST);
    apply(&mut state, None, record(None, Verdict::DONE)).unwrap();
    let rejected = Verdict::Rejected {
        name: "NoWeight".to_owned(),
        message: String::new(),
    };
    for verdict in [Verdict::DONE, rejected] {
        for _ in 0..=MAX_RING_RECORDS {
            apply(&mut state, None, record(Some("r"), verdict.clone())).unwrap();
        }
    }
    let records = state.audit.records();
    assert_eq!(records.len(), 1 + MAX_RING_RECORDS + MAX_REJECTED_RECORDS);
    assert_eq!((records[0].id, records[1].id), (1, 3));
}

#[test]
fn revocations_are_versioned_and_bounded_and_cannot_lock_out_the_caller() {
    let mut state = cluster(NEWEST);
    let locks_out = Err(Rejection::LocksOut {
        identity: "admin/ann".into(),
    });
    let not_revoked = Err(Rejection::NotRevoked {
        identity: "admin/bob".into(),
    });
    for (command, outcome, version) in [
        (revoke("admin/ann", "admin/ann"), locks_out.clone(), 0),
        (revoke("admin/bob", "admin/ann"), Ok(()), 1),
        (revoke("admin/bob", "admin/ann"), Ok(()), 1),
        (revoke("admin/ann", "admin/bob"), locks_out, 1),
        (restore("admin/bob"), Ok(()), 2),
        (restore("admin/bob"), not_revoked, 2),
    ] {
        assert_eq!(apply(&mut state, None, command), outcome);
        assert_eq!(state.revocations.version, version);
    }
    for index in 0..=MAX_REVOKED {
        let outcome = apply(
            &mut state,
            None,
            revoke(&format!("node/n{index}"), "admin/ann"),
        );
        match index {
            MAX_REVOKED => assert_rejected!(outcome, TooManyRevoked),
            _ => outcome.unwrap(),
        }
    }
}

#[test]
fn a_restore_keeps_records_and_revocations_and_is_recorded() {
    let mut state = cluster(NEWEST);
    apply(
        &mut state,
        None,
        revoke("node/a", "admin/ann").audited(action(None)),
    )
    .unwrap();
    let stored: State = serde_json::from_slice(&serde_json::to_vec(&state).unwrap()).unwrap();
    let restored = stored.restored(9);
    assert_eq!(restored.revocations, state.revocations);
    let records = restored.audit.records();
    assert_eq!(records[0], state.audit.records()[0]);
    assert_eq!(records[1].action.name, "restore_backup");
}

#[test]
fn from_feature_level_3_a_clock_that_was_ahead_does_not_affect_later_times() {
    const AHEAD: u64 = 1_000_000;
    let mut state = cluster(2);
    state.apply(&Entry {
        wall_ms: AHEAD,
        request_id: None,
        command: Command::Checkpoint,
    });
    let level = FeatureLevel(3);
    for command in [
        record(None, Verdict::DONE),
        Command::RaiseLevel { level },
        create(),
        revoke("node/a", "admin/ann"),
    ] {
        apply(&mut state, None, command).unwrap();
    }
    let records = state.audit.records();
    let times: Vec<_> = records.iter().map(|record| record.wall_ms).collect();
    assert_eq!(times, [AHEAD, 7]);
    assert_eq!(state.revocations.identities["node/a"].wall_ms, 7);
    assert_eq!(state.rings[&RingName::new("r").unwrap()].published_at_ms, 7);
}

fn digested(digest: u128, command: Command) -> Command {
    command.audited(Action {
        request_digest: Some(RequestDigest(digest)),
        ..action(None)
    })
}

#[test]
fn a_request_id_serves_only_its_first_request_from_level_8() {
    let mut state = cluster(8);
    let first = digested(1, revoke("node/a", "admin/ann"));
    apply(&mut state, Some(9), first.clone()).unwrap();
    let stored = serde_json::to_string(&state).unwrap();
    for mut state in [serde_json::from_str(&stored).unwrap(), state] {
        let other = digested(2, revoke("node/b", "admin/ann"));
        let refused = apply(&mut state, Some(9), other);
        assert_eq!(refused, Err(Rejection::RequestIdReused));
        apply(&mut state, Some(9), first.clone()).unwrap();
        assert_eq!(serde_json::to_string(&state).unwrap(), stored);
    }
}

/// Servers of 0.6.0 cannot read an entry with a digest.
#[test]
fn a_request_digest_needs_level_8() {
    let command = digested(1, revoke("node/a", "admin/ann"));
    let (needed, current) = (FeatureLevel(8), FeatureLevel(7));
    assert_eq!(
        cluster(7).check_level(&command),
        Err(Rejection::FeatureLevelTooLow { needed, current })
    );
}
