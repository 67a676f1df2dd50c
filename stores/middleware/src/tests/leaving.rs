//! Requests and tasks that outlast their slot.

use std::{future::pending, pin::pin, sync::Arc, time::Duration};

use serde_json::json;
use tokio::sync::mpsc;

use super::{Node, is_blocked, slot};
use crate::{Error, Permit, Token, Worker};

#[tokio::test(start_paused = true)]
async fn a_release_names_a_busy_slot_and_holds_it_only_once() {
    let node = Node::owner().await;
    let permit = node.permit().await.unwrap();
    assert!(is_blocked(permit.leaving()).await);
    for is_held in [true, false] {
        let mut release = pin!(node.hook("release", json!({"wait_ms": 1_000})));
        assert!(!is_held || is_blocked(&mut release).await);
        let reply = release.await.unwrap();
        assert_eq!((reply.busy, reply.cursor), (vec![slot()], None));
        assert_eq!(is_blocked(node.permit()).await, is_held);
        node.hook("gained", json!({})).await.unwrap();
    }
    permit.leaving().await;
    assert!(permit.may_respond());
    assert!(is_blocked(permit.closed()).await);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_call_abandons_a_request_that_ignores_its_signal() {
    let node = Node::owner().await;
    let permit = node.permit().await.unwrap();
    let (ownership, began) = (node.ownership.clone(), tokio::time::Instant::now());
    tokio::spawn(async move { ownership.shutdown(Duration::from_secs(25)).await });
    let reply = node.hook("release", json!({"wait_ms": 20_000})).await;
    assert!(reply.unwrap().cursor.is_some());
    assert_eq!(began.elapsed().as_secs(), 15);
    assert!(!permit.may_respond());
    permit.closed().await;
}

/// Reports each call, and keeps the task's permit alive in the report.
struct Reporter(mpsc::UnboundedSender<(&'static str, Option<Arc<Permit>>)>);

impl Worker for Reporter {
    async fn run(&self, permit: Arc<Permit>) -> Result<(), Error> {
        self.0.send(("run", Some(permit))).unwrap();
        pending().await
    }

    async fn lost(&self, _: Token) {
        drop(self.0.send(("lost", None)));
    }
}

async fn working() -> (
    Node,
    mpsc::UnboundedReceiver<(&'static str, Option<Arc<Permit>>)>,
) {
    let (sender, calls) = mpsc::unbounded_channel();
    let mut node = Node::start("a", None).await;
    node.ownership = node.ownership.with_worker(Reporter(sender));
    (node, calls)
}

#[tokio::test(start_paused = true)]
async fn a_release_waits_for_the_task_and_then_for_lost() {
    let (node, mut calls) = working().await;
    node.hook("gained", json!({})).await.unwrap();
    let (_, permit) = calls.recv().await.unwrap();
    let mut release = pin!(node.hook("release", json!({})));
    assert!(is_blocked(&mut release).await);
    assert!(calls.is_empty());
    drop(permit);
    assert!(release.await.unwrap().cursor.is_some());
    assert_eq!(calls.try_recv().unwrap().0, "lost");
}

#[tokio::test]
async fn the_end_of_the_lease_cancels_the_task() {
    let (node, mut calls) = working().await;
    node.expire();
    node.hook("gained", json!({})).await.unwrap();
    let ends = async {
        // On a busy machine, a lease can expire before its task has started.
        loop {
            let asked = node.grant("", 0, 0).await.now_ms.unwrap();
            node.grant("a", asked, 200).await;
            let call = tokio::time::timeout(Duration::from_secs(1), calls.recv()).await;
            if call.is_ok_and(|call| call.unwrap().0 == "run") {
                return calls.recv().await.unwrap().0;
            }
        }
    };
    let last = tokio::time::timeout(Duration::from_secs(30), ends).await;
    assert_eq!(last, Ok("lost"));
}
