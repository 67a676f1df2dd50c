//! A service on the test nodes, and calls that ask every slot.

use std::{
    ops::ControlFlow,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use annulus_shard::{Slot, Storage as _, client::grpc::RingChannel, testing::TestNodes};
use http::{Request, Response};
use tonic::{Code, Status, body::Body, metadata::MetadataMap};
use tower::ServiceExt as _;

use crate::{
    memory::Memory,
    rig::{Handler, Service},
};

const KEYS: usize = 300;

/// Answers with the header `rows`, which lists the number of rows in each covered slot.
fn count_rows(calls: Arc<AtomicUsize>) -> Handler {
    Arc::new(move |shard, request| {
        calls.fetch_add(1, Ordering::Relaxed);
        let metadata = MetadataMap::from_headers(request.headers().clone());
        Box::pin(async move {
            let counts = shard.read_slots(&metadata, |storage, slot| {
                let mut rows = 0;
                storage.scan(slot, &[], &mut |_, _| {
                    rows += 1;
                    ControlFlow::Continue(())
                })?;
                Ok(format!("{slot}:{rows}"))
            });
            let (metadata, counts, _) = counts.await?.into_parts();
            let mut response = Response::<Body>::default();
            *response.headers_mut() = metadata.into_headers();
            let rows = counts.join(",").parse().unwrap();
            response.headers_mut().insert("rows", rows);
            Ok(response)
        })
    })
}

async fn start(handler: Handler) -> (TestNodes<Memory>, [Memory; 2]) {
    let storages = [Memory::default(), Memory::default()];
    let nodes = TestNodes::start(storages.clone(), |shard| {
        shard.server().add_service(Service(shard, handler.clone()))
    });
    let nodes = nodes.await.unwrap();
    for key in (0..KEYS).map(|number| number.to_string()) {
        let written = nodes.shards()[0].write([key.clone()], move |storage, slot| {
            storage.put(slot, &key, "value")
        });
        written.await.unwrap();
    }
    (nodes, storages)
}

async fn call(channel: RingChannel) -> Result<tonic::Response<String>, Status> {
    let request = Request::post("/test.Service/Call").body(Body::empty());
    let response = channel.oneshot(request.unwrap()).await?;
    let headers = response.into_parts().0.headers;
    Status::from_header_map(&headers).map_or(Ok(()), Err)?;
    let rows = headers
        .get("rows")
        .map_or("", |rows| rows.to_str().unwrap());
    let mut response = tonic::Response::new(rows.to_owned());
    *response.metadata_mut() = MetadataMap::from_headers(headers);
    Ok(response)
}

async fn assert_every_row_counts_once(channel: &RingChannel) {
    let responses = channel.ask_every_slot(Duration::from_secs(30), call);
    let (mut slots, mut total) = (Vec::new(), 0);
    for entry in responses.await.unwrap().join(",").split(',') {
        let (slot, rows) = entry.split_once(':').unwrap();
        slots.push(Slot(slot.parse().unwrap()));
        total += rows.parse::<usize>().unwrap();
    }
    slots.sort();
    assert_eq!((slots, total), ((0..256).map(Slot).collect(), KEYS));
}

fn stored_rows(storages: &[Memory; 2]) -> [usize; 2] {
    storages
        .each_ref()
        .map(|storage| storage.disk().contents.rows.len())
}

#[tokio::test]
async fn every_slot_is_asked_once_with_one_call_per_node_despite_retained_rows() {
    let calls = Arc::new(AtomicUsize::new(0));
    let (mut nodes, storages) = start(count_rows(calls.clone())).await;
    let keys = (0..KEYS / 2).map(|number| number.to_string());
    nodes.move_keys(keys).await.unwrap();
    let [first, moved] = stored_rows(&storages);
    assert!(first == KEYS && (KEYS / 2..KEYS).contains(&moved));

    assert_every_row_counts_once(&nodes.channel()).await;
    assert_eq!(calls.load(Ordering::Relaxed), 2);
    nodes.delete_retained().await.unwrap();
    assert_eq!(stored_rows(&storages), [KEYS - moved, moved]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_slot_is_asked_once_while_slots_move() {
    let (mut nodes, _) = start(count_rows(Arc::default())).await;
    let channel = nodes.channel();
    for round in 0..6 {
        let moved = async {
            match round % 2 {
                0 => {
                    nodes
                        .move_keys((0..40).map(|number| (number * round).to_string()))
                        .await
                }
                _ => nodes.move_all().await,
            }
        };
        let asking = async {
            loop {
                assert_every_row_counts_once(&channel).await;
            }
        };
        tokio::select! {
            moved = moved => moved.unwrap(),
            () = asking => {}
        }
        assert_every_row_counts_once(&channel).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slot_that_leaves_during_a_call_is_asked_on_its_new_owner() {
    let (hold, mut release) = crate::memory::hold();
    let (hold, counting) = (
        Arc::new(std::sync::Mutex::new(Some(hold))),
        count_rows(Arc::default()),
    );
    // The first call stops after it has passed the layer, which found its first slot here.
    let (mut nodes, _) = start(Arc::new(move |shard, request| {
        let (hold, response) = (hold.lock().unwrap().take(), counting(shard, request));
        Box::pin(async move {
            let waited = tokio::task::spawn_blocking(|| hold.map(crate::memory::Hold::wait));
            waited.await.unwrap();
            response.await
        })
    }))
    .await;
    let channel = nodes.channel();
    let moving = async move {
        release.reached().await;
        nodes.move_all().await.unwrap();
        nodes.delete_retained().await.unwrap();
        drop(release);
        nodes
    };
    tokio::join!(assert_every_row_counts_once(&channel), moving);
}

#[tokio::test]
async fn a_response_that_names_no_slots_fails_instead_of_counting_for_all() {
    let (nodes, _) = start(Arc::new(|_, _| Box::pin(async { Ok(Response::default()) }))).await;
    let channel = nodes.channel();
    let status = channel.ask_every_slot(Duration::from_secs(30), call).await;
    assert_eq!(status.unwrap_err().code(), Code::FailedPrecondition);
}
