//! Storage that was wiped, restored, damaged or given to the wrong node.

use annulus_shard::{
    Config, Error, Shard, Slot, StartError,
    client::{
        Dial,
        testing::{TestRing, TestRingConfig},
    },
    mover::{
        Audit, Origin, Perform as _,
        TaskKind::{Activate, CatchUp, Copy, Delete, Fence},
    },
};

use crate::{
    memory::{Contents, Memory},
    rig::{MOVING, Node, RING, Servers, UNTIL_VERIFIED, WHOLE_MOVE, cut_off, key, ring, until},
};

/// The records of `a` in `ring()`, after its slot has moved to `b`, as 0.6.0 wrote them.
const FORMAT_1: &[u8] = include_bytes!("fixtures/format-1.records");

fn backup(node: &Node) -> Contents {
    node.storage.disk().contents.clone()
}

async fn restore(node: &mut Node, contents: Contents) {
    node.crash();
    node.storage.disk().contents = contents;
    node.restart().await;
}

async fn open(name: &str, records: &[u8]) -> Result<Shard<Memory>, StartError> {
    let (storage, mut config) = (Memory::default(), Config::new(name.parse().unwrap()));
    storage.disk().contents.records = Some(records.to_vec().into());
    (config.map_wait, config.serve_by_records) = (Default::default(), true);
    Shard::open(storage, cut_off(RING, None), config).await
}

#[tokio::test]
async fn a_wiped_node_serves_nothing_and_the_audit_reports_it() {
    let (servers, [mut a, _b]) = ring().await;
    assert_eq!(servers.audit(0).await, [""; 0]);
    restore(&mut a, Contents::default()).await;
    assert!(matches!(
        a.get(&key(MOVING, 0)).await,
        Err(Error::NotServed)
    ));
    let expected = "a: it has lost its records; 2 slot(s), such as 0, belong to it, but it does not serve them";
    until(async || servers.audit(0).await == [expected]).await;
}

#[tokio::test]
async fn a_restored_node_stops_serving_the_slots_that_the_map_gives_to_another() {
    let mut config = TestRingConfig::default();
    (config.name, config.slot_bits, config.rf) = (RING.to_owned(), 1, 1);
    let map = TestRing::with_config(["b"], config);
    let mut nodes = [
        Node::start("a", map.client()).await,
        Node::start("b", map.client()).await,
    ];
    let snapshot = map.client().snapshot().unwrap();
    let mut servers = Servers::new(&nodes, Dial::default());
    servers.cluster = snapshot.table().snapshot().cluster_id.to_string();
    servers.epoch = Some(snapshot.epoch().0 + 1);
    servers.bootstrap().await;
    let (a, key) = (&mut nodes[0], key(MOVING, 0));
    a.put(&key, "a map from before the activation revokes nothing")
        .await
        .unwrap();
    let old = backup(a);

    map.advance();
    until(async || a.get(&key).await.is_err()).await;
    restore(a, old).await;
    assert!(matches!(a.put(&key, "lost").await, Err(Error::NotServed)));
    // The node remembers this without the servers.
    a.client = cut_off(RING, None);
    a.restart().await;
    assert!(matches!(a.put(&key, "lost").await, Err(Error::NotServed)));
    until(async || {
        servers
            .audit(1)
            .await
            .concat()
            .contains("although another member owns them")
    })
    .await;
}

#[tokio::test]
async fn a_restarted_node_serves_once_it_has_the_map_of_its_own_cluster_or_is_recovered() {
    let mut config = TestRingConfig::default();
    (config.name, config.slot_bits) = (RING.to_owned(), 1);
    let (map, key) = (TestRing::with_config(["a"], config), key(MOVING, 0));
    let own = map.client().current().unwrap().snapshot().cluster_id;
    for (cluster, client, is_confirmed) in [
        (own.to_string(), cut_off(RING, None), false),
        ("c".repeat(32), map.client(), false),
        (own.to_string(), map.client(), true),
    ] {
        let mut nodes = [
            Node::start("a", cut_off(RING, None)).await,
            Node::start("b", cut_off(RING, None)).await,
        ];
        let mut servers = Servers::new(&nodes, Dial::default());
        servers.cluster = cluster;
        servers.bootstrap().await;
        let a = &mut nodes[0];
        (a.client, a.config.serve_by_records) = (client, false);
        a.restart().await;
        if !is_confirmed {
            let is_reported = async || {
                let findings = servers.audit(0).await;
                findings
                    .concat()
                    .contains("no server has confirmed its map")
            };
            until(is_reported).await;
            assert!(matches!(a.get(&key).await, Err(Error::NotServed)));
            assert!(matches!(a.put(&key, "lost").await, Err(Error::NotServed)));
            let error = servers.attempt(Copy, 0).await.unwrap_err();
            assert!(error.message.contains("may be from a backup"), "{error}");
            servers.first_activation(Origin::Recovery).await.unwrap();
        }
        until(async || a.put(&key, "served").await.is_ok()).await;
    }
}

#[tokio::test]
async fn a_returning_slot_is_not_activated_on_storage_from_before_it_left() {
    let (servers, [mut a, _b]) = ring().await;
    let first_term = backup(&a);
    servers.run(&WHOLE_MOVE, 0).await;
    servers.run(&[Copy, CatchUp, Fence], 1).await;
    let earlier_move = backup(&a);
    servers.run(&[Activate], 1).await;
    servers.run(&WHOLE_MOVE, 0).await;
    servers.run(&UNTIL_VERIFIED, 1).await;
    let fenced = servers.attempt(Fence, 1).await.unwrap();
    for contents in [first_term, earlier_move] {
        restore(&mut a, contents).await;
        until(async || {
            let mut activate = servers.task(Activate, 1);
            activate.cursor = fenced.cursor.clone().unwrap();
            let error = servers.mover.perform(&activate).await.unwrap_err();
            error.message.contains("expected the rows of this move")
        })
        .await;
    }
}

#[tokio::test]
async fn an_owner_that_was_restored_to_an_earlier_term_does_not_cause_the_newer_copy_to_be_erased()
{
    let ((servers, [mut a, b]), key) = (ring().await, key(MOVING, 0));
    let first_term = backup(&a);
    servers.run(&WHOLE_MOVE, 0).await;
    b.put(&key, "newer").await.unwrap();
    servers.run(&WHOLE_MOVE, 1).await;
    restore(&mut a, first_term).await;
    let expected = "a: 1 slot(s), such as 0, are served from a copy that predates their last move";
    until(async || servers.audit(0).await == [expected]).await;
    for (kind, source) in [(Delete, 1), (Copy, 0)] {
        let error = servers.attempt(kind, source).await.unwrap_err();
        assert!(
            error.message.contains("is newer than the owner's"),
            "{error}"
        );
    }
    assert_eq!(b.storage.get(MOVING, &key).unwrap().unwrap(), "newer");
}

#[tokio::test]
async fn a_target_that_was_restored_to_the_middle_of_its_move_is_not_activated() {
    let (servers, [a, mut b]) = ring().await;
    servers.run(&UNTIL_VERIFIED, 0).await;
    let incomplete = backup(&b);
    a.put(&key(MOVING, 0), "last").await.unwrap();
    servers.run(&[Fence], 0).await;
    restore(&mut b, incomplete).await;
    until(async || {
        servers
            .attempt(Activate, 0)
            .await
            .unwrap_err()
            .message
            .contains("last writes")
    })
    .await;
}

#[tokio::test]
async fn a_copy_erases_no_rows_that_have_no_record() {
    let (servers, [_a, b]) = ring().await;
    b.storage.put(Slot(1), "foreign", "row").unwrap();
    let error = servers.attempt(Copy, 0).await.unwrap_err();
    assert!(error.message.contains("has rows in slot 1"), "{error}");
    servers.run(&[Delete], 1).await;
    assert_eq!(backup(&b).rows.len(), 1);
}

#[tokio::test]
async fn a_new_node_takes_only_the_identity_with_which_it_was_started() {
    let (servers, [_a, b]) = ring().await;
    let mut task = servers.task(Copy, 0);
    task.target.as_mut().unwrap().node = "c".to_owned();
    let error = servers.mover.perform(&task).await.unwrap_err();
    assert!(error.message.contains("was started as b"), "{error}");
    assert_eq!(backup(&b).records, None);
}

#[tokio::test]
async fn a_ring_with_other_hash_settings_or_several_replicas_is_refused() {
    let (servers, _nodes) = ring().await;
    let (mut seeded, mut replicated) = (servers.task(Copy, 0), servers.task(Copy, 0));
    (seeded.seed, replicated.rf) = (7, 2);
    for (task, expected) in [(seeded, "with seed 7"), (replicated, "supports only one")] {
        let error = servers.mover.perform(&task).await.unwrap_err();
        assert!(error.message.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn the_audit_of_a_ring_with_several_replicas_says_that_no_node_serves() {
    let (servers, _nodes) = ring().await;
    let mut map = servers.task(Copy, 0);
    (map.rf, map.members) = (3, Vec::new());
    let fenced_slots = Vec::new();
    let findings = servers.mover.audit(&Audit { map, fenced_slots }).await;
    assert!(
        findings[0].diverged && findings[0].message.contains("`--rf 1`"),
        "{findings:?}"
    );
}

#[tokio::test]
async fn records_of_format_1_open_with_their_states() {
    let shard = open("a", FORMAT_1).await.unwrap();
    let serves = async |slot| shard.read([key(slot, 0)], |_, _| Ok(())).await.is_ok();
    assert_eq!((serves(MOVING).await, serves(Slot(1)).await), (false, true));
}

#[tokio::test]
async fn a_node_does_not_start_on_damaged_records_or_those_of_another() {
    assert!(matches!(
        open("b", FORMAT_1).await,
        Err(StartError::Identity(_))
    ));
    for at in 0..FORMAT_1.len() {
        let mut flipped = FORMAT_1.to_vec();
        flipped[at] ^= 1;
        for damaged in [&flipped[..], &FORMAT_1[..at]] {
            assert!(
                matches!(open("a", damaged).await, Err(StartError::Records(_))),
                "{at}"
            );
        }
    }
}
