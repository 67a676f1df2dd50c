//! What a caller sees when its handler's `read` or `write` is refused.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use annulus_shard::{
    Error, MAX_KEY_BYTES, Shard, Slot,
    client::grpc::headers,
    mover::TaskKind::{Activate, Fence},
};
use http::{Request, Response};
use tokio::sync::Notify;
use tonic::{Code, Status, body::Body, metadata::MetadataValue, transport::Endpoint};
use tower::ServiceExt as _;

use crate::{
    memory::Memory,
    rig::{MOVING, Node, Servers, UNTIL_VERIFIED, WHOLE_MOVE, key, ring, until},
};

/// The response's code, and whether a router would repeat the call.
pub async fn call(node: &Node, routing_key: Option<&str>) -> (Code, bool) {
    call_within(node, routing_key, "30S").await
}

/// `timeout` has the form of gRPC's header.
pub async fn call_within(node: &Node, routing_key: Option<&str>, timeout: &str) -> (Code, bool) {
    let mut metadata = tonic::metadata::MetadataMap::new();
    metadata.insert("grpc-timeout", timeout.parse().unwrap());
    if let Some(key) = routing_key {
        metadata.insert_bin(headers::KEY, MetadataValue::from_bytes(key.as_bytes()));
    }
    let mut request = Request::post("/test.Service/Call")
        .body(Body::empty())
        .unwrap();
    *request.headers_mut() = metadata.into_headers();
    let endpoint = Endpoint::from_shared(format!("http://{}", node.member().address)).unwrap();
    let response = endpoint.connect_lazy().oneshot(request).await.unwrap();
    let code = Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code());
    (code, response.headers().contains_key(headers::REFUSED))
}

pub async fn serve<F>(node: &mut Node, servers: &Servers, handler: fn(Shard<Memory>, Servers) -> F)
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let held = servers.clone();
    node.handler = Arc::new(move |shard, _| {
        let handled = handler(shard, held.clone());
        Box::pin(async { handled.await.map(|()| Response::default()) })
    });
    node.restart().await;
    until(async || servers.attempt(UNTIL_VERIFIED[0], 0).await.is_ok()).await;
}

async fn write(shard: Shard<Memory>) -> Result<(), Error> {
    shard.write([key(MOVING, 0)], |_, _| Ok(())).await
}

#[tokio::test]
async fn a_call_that_has_only_read_is_repeated_when_its_slot_closes() {
    let (servers, [mut a, _b]) = ring().await;
    serve(&mut a, &servers, |shard, servers| async move {
        shard.read([key(MOVING, 0)], |_, _| Ok(())).await?;
        servers.run(&[Fence], 0).await;
        Ok(write(shard).await?)
    })
    .await;
    assert_eq!(
        call(&a, Some(&key(MOVING, 0))).await,
        (Code::Unavailable, true)
    );
}

#[tokio::test]
async fn a_call_that_has_written_has_an_unknown_outcome_when_its_slot_closes() {
    let (servers, [mut a, _b]) = ring().await;
    serve(&mut a, &servers, |shard, servers| async move {
        write(shard.clone()).await?;
        servers.run(&[Fence], 0).await;
        Ok(write(shard).await?)
    })
    .await;
    assert_eq!(
        call(&a, Some(&key(MOVING, 0))).await,
        (Code::Unknown, false)
    );
}

#[tokio::test]
async fn a_handler_cannot_report_unavailable_after_it_has_written() {
    let (servers, [mut a, _b]) = ring().await;
    serve(&mut a, &servers, |shard, _| async move {
        write(shard).await?;
        Err(Status::unavailable("another service is down"))
    })
    .await;
    assert_eq!(
        call(&a, Some(&key(MOVING, 0))).await,
        (Code::Unknown, false)
    );
}

#[tokio::test]
async fn a_write_in_a_spawned_task_counts_for_its_call_whatever_its_routing_key() {
    for routing_key in [Some(key(MOVING, 0)), Some(key(Slot(1), 0)), None] {
        let (servers, [mut a, _b]) = ring().await;
        // The handler makes no clone, as if its tasks shared one in an `Arc`.
        serve(&mut a, &servers, |shard, _| async move {
            tokio::spawn(write(shard)).await.unwrap()?;
            Err(Status::unavailable("another service is down"))
        })
        .await;
        assert_eq!(
            call(&a, routing_key.as_deref()).await,
            (Code::Unknown, false),
            "{routing_key:?}"
        );
    }
}

#[tokio::test]
async fn a_background_jobs_write_counts_for_no_call() {
    let (servers, [mut a, _b]) = ring().await;
    serve(&mut a, &servers, |shard, _| async move {
        tokio::spawn(write(shard.background())).await.unwrap()?;
        Err(Status::unavailable("another service is down"))
    })
    .await;
    for routing_key in [Some(key(MOVING, 0)), Some(key(Slot(1), 0)), None] {
        let ended = call(&a, routing_key.as_deref()).await;
        assert_eq!(ended, (Code::Unavailable, false), "{routing_key:?}");
    }
}

#[tokio::test]
async fn a_write_through_a_handlers_clone_counts_for_its_call_but_not_for_those_of_other_slots() {
    static HAS_BEGUN: Notify = Notify::const_new();
    static HAS_WRITTEN: Notify = Notify::const_new();
    static IS_FIRST: AtomicBool = AtomicBool::new(true);
    let ((servers, [mut a, _b]), other) = (ring().await, key(Slot(1), 0));
    serve(&mut a, &servers, |shard, _| async move {
        if IS_FIRST.swap(false, Ordering::SeqCst) {
            HAS_BEGUN.notify_one();
            HAS_WRITTEN.notified().await;
        } else {
            tokio::spawn(write(shard.clone())).await.unwrap()?;
            HAS_WRITTEN.notify_one();
        }
        Err(Status::unavailable("another service is down"))
    })
    .await;
    let writer = async {
        HAS_BEGUN.notified().await;
        call(&a, Some(&other)).await
    };
    assert_eq!(
        tokio::join!(call(&a, Some(&other)), writer),
        ((Code::Unavailable, false), (Code::Unknown, false))
    );
}

#[tokio::test]
async fn a_wrong_or_missing_routing_key_cannot_reach_a_slot_that_has_moved() {
    let (servers, [mut a, _b]) = ring().await;
    serve(&mut a, &servers, |shard, _| async move {
        Ok(write(shard).await?)
    })
    .await;
    let wrong = key(Slot(1), 0);
    assert_eq!(call(&a, Some(&wrong)).await, (Code::Ok, false));
    assert_eq!(call(&a, None).await, (Code::Ok, false));
    servers.run(&WHOLE_MOVE, 0).await;
    assert_eq!(call(&a, Some(&wrong)).await, (Code::InvalidArgument, false));
    assert_eq!(call(&a, None).await, (Code::Unavailable, true));
}

#[tokio::test]
async fn a_node_without_a_map_holds_a_fenced_call_and_then_forwards_it_by_its_record() {
    let (servers, [a, b]) = ring().await;
    servers.run(&UNTIL_VERIFIED, 0).await;
    servers.run(&[Fence], 0).await;
    let activate = async {
        until(async || crate::rig::metric(&a, "annulus_layer_held_requests_total") == 1).await;
        servers.run(&[Activate], 0).await;
    };
    let key = key(MOVING, 0);
    assert_eq!(
        tokio::join!(call(&a, Some(&key)), activate).0,
        (Code::Ok, false)
    );
    assert_eq!(
        crate::rig::metric(&a, "annulus_layer_forwarded_requests_total"),
        1
    );
    assert_eq!(
        crate::rig::metric(&b, "annulus_layer_refused_requests_total"),
        0
    );
}

#[tokio::test]
async fn an_access_needs_keys_of_one_slot_within_the_size_limit() {
    let (_servers, [a, _b]) = ring().await;
    let write = async |keys: &[String]| a.shard().write(keys, |_, _| Ok(())).await;
    assert!(
        write(&[key(MOVING, 0), key(MOVING, 1), key(MOVING, 0)])
            .await
            .is_ok()
    );
    let several = write(&[key(MOVING, 0), key(Slot(1), 0)]).await;
    assert!(matches!(several, Err(Error::SeveralSlots(..))));
    assert!(matches!(write(&[]).await, Err(Error::NoKeys)));
    let long = write(&["k".repeat(MAX_KEY_BYTES + 1)]).await;
    assert!(matches!(long, Err(Error::KeyTooLong(_))));
}

#[tokio::test]
async fn a_closures_status_reaches_the_caller_unchanged() {
    let (_servers, [a, _b]) = ring().await;
    let shard = a.shard();
    let read = shard.read::<()>([key(MOVING, 0)], |_, _| {
        Err(Status::not_found("no row").into())
    });
    assert_eq!(Status::from(read.await.unwrap_err()).code(), Code::NotFound);
}
