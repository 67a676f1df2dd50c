//! Rows that are stored under another slot than their key's.

use annulus_shard::{
    Slot, Storage as _,
    client::Dial,
    mover::{Origin, TaskError, TaskKind::Copy},
};

use crate::rig::{MOVING, Node, RING, Servers, WHOLE_MOVE, cut_off, key, ring};

/// `a` has a row whose key belongs to the moving slot in the slot that stays.
async fn adopted() -> (Servers, [Node; 2]) {
    let nodes = [
        Node::start("a", cut_off(RING, None)).await,
        Node::start("b", cut_off(RING, None)).await,
    ];
    nodes[0]
        .storage
        .put(Slot(1), &key(MOVING, 0), "100")
        .unwrap();
    (Servers::new(&nodes, Dial::default()), nodes)
}

fn refile(node: &Node) {
    let key = key(MOVING, 0);
    node.storage.put(MOVING, &key, "100").unwrap();
    node.storage.apply(Slot(1), &[(key.into(), None)]).unwrap();
}

fn assert_misfiled(error: &TaskError, stored: Slot, key: &str) {
    let expected = format!("a row is stored under slot {stored}, but its key belongs to slot");
    assert!(error.message.contains(&expected), "{error}");
    assert!(!error.message.contains(key), "{error}");
}

#[tokio::test]
async fn a_bootstrap_fails_until_every_row_is_under_the_slot_of_its_key() {
    let ((servers, [a, _b]), key) = (adopted().await, key(MOVING, 0));
    let error = servers
        .first_activation(Origin::Bootstrap)
        .await
        .unwrap_err();
    assert_misfiled(&error, Slot(1), &key);
    assert!(a.get(&key).await.is_err());
    refile(&a);
    servers.bootstrap().await;
    assert_eq!(a.get(&key).await.unwrap().unwrap(), "100");
}

/// A recovery checks no row, so its node is like one that 0.6.0 has activated.
#[tokio::test]
async fn the_first_move_from_an_unchecked_node_finds_a_row_in_a_slot_that_stays() {
    let ((servers, [a, b]), key) = (adopted().await, key(MOVING, 0));
    servers.first_activation(Origin::Recovery).await.unwrap();
    for _ in 0..2 {
        assert_misfiled(&servers.attempt(Copy, 0).await.unwrap_err(), Slot(1), &key);
    }
    refile(&a);
    servers.run(&WHOLE_MOVE, 0).await;
    assert_eq!(b.get(&key).await.unwrap().unwrap(), "100");
}

#[tokio::test]
async fn a_move_does_not_take_along_a_row_of_a_slot_that_stays() {
    let ((servers, [a, _b]), key) = (ring().await, key(Slot(1), 0));
    a.storage.put(MOVING, &key, "100").unwrap();
    assert_misfiled(&servers.attempt(Copy, 0).await.unwrap_err(), MOVING, &key);
}
