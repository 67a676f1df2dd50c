//! A node keeps nothing for peers that have left the ring.

use std::{cell::RefCell, sync::Arc};

use super::cluster::{Cluster, until};

#[tokio::test(flavor = "multi_thread")]
async fn the_queues_and_connection_for_a_removed_member_are_freed() {
    let mut cluster = Cluster::start(4, 3).await;
    let node = cluster.node(0).node.clone();
    let [staying, leaving] = [1, 3].map(|at| {
        let member = &cluster.snapshot.members[at];
        node.channels.to(&member.endpoint).unwrap();
        Arc::downgrade(&node.peer_queues(&member.node_id))
    });
    cluster.next_epoch(&[], false);
    cluster.snapshot.members.pop();
    cluster.adopt(0);

    until("the queues are freed", || leaving.strong_count() == 0).await;
    let member = &cluster.snapshot.members[1];
    until("only the member's connection remains", || {
        let open = RefCell::new(Vec::new());
        node.channels.retain(|endpoint| {
            open.borrow_mut().push(endpoint.clone());
            true
        });
        open.into_inner() == [member.endpoint.clone()]
    })
    .await;
    assert!(staying.ptr_eq(&Arc::downgrade(&node.peer_queues(&member.node_id))));
}
