//! Changes that no `write` has named.

use std::time::Duration;

use annulus_shard::{
    Bytes, Storage as _,
    mover::TaskKind::{Activate, CatchUp, Copy, Delete, Fence},
};

use crate::rig::{
    MOVING, Node, Servers, UNTIL_VERIFIED, WHOLE_MOVE, key, keys, metric, ring, until,
};

pub async fn ring_with(trusts_names: bool) -> (Servers, [Node; 2]) {
    let (servers, [a, mut b]) = ring().await;
    b.config.trust_named_keys = trusts_names;
    b.restart().await;
    (servers, [a, b])
}

/// A verified copy whose comparison took too long for a pause.
async fn slowly_verified(trusts_names: bool) -> (Servers, [Node; 2]) {
    let (servers, [a, b]) = ring_with(trusts_names).await;
    servers.run(&[Copy], 0).await;
    a.storage.disk().scan_time = Duration::from_millis(2_100);
    servers.run(&[CatchUp], 0).await;
    (servers, [a, b])
}

#[tokio::test]
async fn a_move_takes_along_a_change_from_a_read_from_outside_or_of_an_unnamed_key() {
    for way in ["read", "outside", "write"] {
        let (servers, [a, b]) = ring().await;
        let mut rows: Vec<String> = keys(MOVING).take(4).collect();
        rows.sort();
        for key in &rows {
            a.put(key, &"x".repeat(600_000)).await.unwrap();
        }
        // No task finds its copy equal to the source, and none has to be repeated.
        for (kind, changed) in [(Copy, 0), (CatchUp, 1), (Fence, 3)] {
            let (shard, storage, key) = (a.shard(), a.storage.clone(), rows[changed].clone());
            let change = move || storage.put(MOVING, &key, &"y".repeat(600_000));
            match way {
                "read" => shard.read([&rows[2]], move |_, _| change()).await.unwrap(),
                "write" => shard.write([&rows[2]], move |_, _| change()).await.unwrap(),
                _ => change().unwrap(),
            }
            servers.run(&[kind], 0).await;
        }
        servers.run(&[Activate], 0).await;
        let expected = a.storage.disk().contents.rows.clone();
        assert!(b.storage.disk().contents.rows == expected, "{way}");
        assert_eq!(metric(&b, "annulus_shard_mismatches_total"), 2);
        servers.run(&[Delete], 0).await;
    }
}

#[tokio::test]
async fn a_row_that_differs_is_missing_or_is_extra_is_repaired_unless_names_are_trusted() {
    for trusts_names in [false, true] {
        for (number, value) in [(0, Some("other")), (0, None), (1, Some("extra"))] {
            let (servers, [a, b]) = ring_with(trusts_names).await;
            a.put(&key(MOVING, 0), "row").await.unwrap();
            servers.run(&[Copy], 0).await;
            let change = (key(MOVING, number).into(), value.map(Bytes::from));
            b.storage.apply(MOVING, &[change]).unwrap();
            if trusts_names {
                assert!(servers.attempt(CatchUp, 0).await.unwrap_err().copy_again);
                assert!(servers.attempt(Fence, 0).await.unwrap_err().copy_again);
            } else {
                servers.run(&[CatchUp], 0).await;
                let expected = a.storage.disk().contents.rows.clone();
                assert_eq!(b.storage.disk().contents.rows, expected);
            }
            assert_eq!(metric(&b, "annulus_shard_mismatches_total"), 1);
        }
    }
}

#[tokio::test]
async fn a_repair_that_the_target_does_not_store_fails_the_fence() {
    let (servers, [a, b]) = ring().await;
    servers.run(&UNTIL_VERIFIED, 0).await;
    a.storage.put(MOVING, &key(MOVING, 0), "outside").unwrap();
    b.storage.disk().is_lossy = true;
    assert!(servers.attempt(Fence, 0).await.unwrap_err().copy_again);
    assert!(servers.attempt(Activate, 0).await.is_err());
}

#[tokio::test]
async fn an_old_copy_that_changed_after_its_move_is_kept_until_the_node_restarts() {
    let ((servers, [mut a, _b]), key) = (ring().await, key(MOVING, 0));
    servers.run(&WHOLE_MOVE, 0).await;
    a.storage.put(MOVING, &key, "late").unwrap();
    for (kind, source) in [(Delete, 0), (Copy, 1)] {
        let error = servers.attempt(kind, source).await.unwrap_err();
        assert!(error.message.contains("was changed outside"), "{error}");
    }
    assert_eq!(a.storage.get(MOVING, &key).unwrap().unwrap(), "late");
    a.restart().await;
    until(async || servers.attempt(Delete, 0).await.is_ok()).await;
    assert_eq!(a.storage.get(MOVING, &key).unwrap(), None);
}

#[tokio::test]
async fn a_slot_that_is_slow_to_compare_is_fenced_only_if_its_names_are_trusted() {
    let key = &key(MOVING, 0);
    let refused = async |servers: &Servers, source: &Node| {
        let error = servers.attempt(Fence, 0).await.unwrap_err();
        assert!(
            error.message.contains("`Config::trust_named_keys`"),
            "{error}"
        );
        source.put(key, "still served").await.unwrap();
    };
    let slow = async {
        let (servers, [a, _b]) = slowly_verified(false).await;
        refused(&servers, &a).await;
    };
    let grown = async {
        let (servers, [a, b]) = ring().await;
        servers.run(&UNTIL_VERIFIED, 0).await;
        for key in keys(MOVING).take(2) {
            a.put(&key, &"x".repeat(9 << 20)).await.unwrap();
        }
        b.storage.disk().scan_time = Duration::from_millis(1_100);
        refused(&servers, &a).await;
    };
    let trusted = async {
        let (servers, [a, b]) = slowly_verified(true).await;
        a.put(key, "new").await.unwrap();
        servers.run(&[Fence, Activate], 0).await;
        assert_eq!(b.get(key).await.unwrap().unwrap(), "new");
    };
    tokio::join!(slow, grown, trusted);
}
