//! Handlers that change a key which they have not named.

use std::time::Duration;

use annulus_shard::mover::TaskKind::{Activate, CatchUp, Copy, Fence, Unfence};

use crate::rig::{MOVING, Node, Servers, UNTIL_VERIFIED, WHOLE_MOVE, key, keys, ring};

/// A verified copy whose comparison took too long for a pause.
async fn slowly_verified(trusts_names: bool) -> (Servers, [Node; 2]) {
    let (servers, [a, mut b]) = ring().await;
    b.config.trust_named_keys = trusts_names;
    b.restart().await;
    servers.run(&[Copy], 0).await;
    a.storage.disk().scan_time = Duration::from_millis(2_100);
    servers.run(&[CatchUp], 0).await;
    (servers, [a, b])
}

#[tokio::test]
async fn a_fence_finds_an_unnamed_change_on_any_page_and_the_next_copy_moves_it() {
    let (servers, [a, b]) = ring().await;
    let mut rows: Vec<String> = keys(MOVING).take(4).collect();
    rows.sort();
    for key in &rows {
        a.put(key, &"x".repeat(600_000)).await.unwrap();
    }
    servers.run(&UNTIL_VERIFIED, 0).await;
    let (shard, unnamed) = (a.shard(), rows[3].clone());
    let write = shard.write([&rows[0]], move |storage, slot| {
        storage.put(slot, &unnamed, "new")
    });
    write.await.unwrap();

    let error = servers.attempt(Fence, 0).await.unwrap_err();
    assert!(
        error.copy_again && error.message.contains("names all keys"),
        "{error}"
    );
    assert!(
        !rows.iter().any(|key| error.message.contains(key)),
        "{error}"
    );
    assert!(servers.attempt(Activate, 0).await.is_err());
    servers.run(&[Unfence], 0).await;
    servers.run(&WHOLE_MOVE, 0).await;
    assert_eq!(b.get(&rows[3]).await.unwrap().unwrap(), "new");
}

#[tokio::test]
async fn a_slot_that_is_slow_to_compare_is_fenced_only_if_it_is_unwritten_or_its_names_are_trusted()
{
    let key = &key(MOVING, 0);
    let written = async {
        let (servers, [a, _b]) = slowly_verified(false).await;
        a.put(key, "new").await.unwrap();
        let error = servers.attempt(Fence, 0).await.unwrap_err();
        assert!(
            error.message.contains("`Config::trust_named_keys`"),
            "{error}"
        );
        a.put(key, "still served").await.unwrap();
    };
    let only_read = async {
        let (servers, [a, _b]) = slowly_verified(false).await;
        a.get(key).await.unwrap();
        servers.run(&[Fence, Activate], 0).await;
    };
    let trusted = async {
        let (servers, [a, b]) = slowly_verified(true).await;
        a.put(key, "new").await.unwrap();
        servers.run(&[Fence, Activate], 0).await;
        assert_eq!(b.get(key).await.unwrap().unwrap(), "new");
    };
    tokio::join!(written, only_read, trusted);
}
