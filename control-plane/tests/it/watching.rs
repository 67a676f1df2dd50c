//! Watch streams: several rings on one stream, compression, and the `Bye` of a server that shuts down.

use std::collections::BTreeSet;

use annulus_proto::v1::{self, watch_client::WatchClient, watch_event::Event};
use annulus_test_doubles::servers::{Cluster, channel, create, next, until, within};
use tonic::codec::CompressionEncoding;

fn request(ring: &str, also: &[&str]) -> v1::WatchRequest {
    let watched = |ring: &&str| v1::RingWatched {
        ring: (*ring).to_owned(),
        have: None,
    };
    v1::WatchRequest {
        ring: ring.to_owned(),
        have: None,
        watcher: "test".to_owned(),
        also: also.iter().map(watched).collect(),
        ..v1::WatchRequest::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_stream_watches_several_rings_and_ends_for_all_of_them() {
    let mut cluster = Cluster::three().await;
    for ring in ["a", "b", "c"] {
        let created = within("create", cluster.admin(1).create_ring(create(ring))).await;
        created.expect("created");
    }
    let mut client = WatchClient::new(channel(&cluster.endpoint(2)));
    let opened = within("watch", client.watch(request("a", &["b", "c"]))).await;
    let mut stream = opened.expect("a stream").into_inner();
    let (mut response, mut byes) = (BTreeSet::new(), 0);
    while response.len() < 3 {
        let event = within("an event", stream.message()).await;
        let event = event.expect("it is whole").expect("it goes on");
        if let Some(Event::Full(_)) = event.event {
            assert!(response.insert(event.ring), "each once");
        }
    }
    assert_eq!(response, ["a", "b", "c"].map(str::to_owned).into());

    cluster.stop(2).await;
    while let Some(event) = next(&mut stream).await {
        if let Event::Bye(bye) = event {
            assert_eq!(bye.reason(), v1::bye::Reason::Shutdown);
            byes += 1;
        }
    }
    assert_eq!(byes, 1, "one for the stream");

    let unknown = WatchClient::new(channel(&cluster.endpoint(1)))
        .watch(request("a", &["nowhere"]))
        .await;
    assert!(unknown.unwrap_err().message().contains("nowhere"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_says_how_old_a_watchers_report_is() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    let status = async || {
        let request = v1::GetRingRequest {
            ring: "r".to_owned(),
            ..Default::default()
        };
        cluster
            .admin(1)
            .get_ring(request)
            .await
            .unwrap()
            .into_inner()
    };
    let _agents = cluster.founded().await;
    let watcher = async || status().await.adoption.unwrap().slowest.remove(0);
    let mut client = WatchClient::new(channel(&cluster.endpoint(1)));
    let mut stream = client.watch(request("r", &[])).await.unwrap().into_inner();
    next(&mut stream).await;
    assert_eq!(watcher().await.reported_ms_ago, None);

    let ring = status().await;
    let report = v1::ReportAppliedRequest {
        ring: ring.ring,
        watcher: "test".to_owned(),
        applied: Some(v1::EpochRef {
            generation: ring.generation,
            epoch: ring.epoch,
            checksum: ring.checksum,
        }),
        age_ms: Some(7),
        ..Default::default()
    };
    client.report_applied(report).await.unwrap();
    let silent = until("the report to age", || async {
        Some(watcher().await).filter(|watcher| watcher.reported_ms_ago > Some(300))
    });
    assert_eq!(silent.await.age_ms, Some(7));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_that_accepts_gzip_gets_the_same_snapshot() {
    let cluster = Cluster::three().await;
    let _agents = cluster.founded().await;
    let wide = v1::CreateRingRequest {
        slot_bits: 12,
        ..create("wide")
    };
    let created = within("create", cluster.admin(1).create_ring(wide)).await;
    created.expect("created");
    for ring in ["r", "wide"] {
        let mut read = Vec::new();
        for packs in [false, true] {
            let mut client = WatchClient::new(channel(&cluster.endpoint(3)));
            if packs {
                client = client.accept_compressed(CompressionEncoding::Gzip);
            }
            let opened = within("watch", client.watch(request(ring, &[]))).await;
            let opened = opened.expect("a stream");
            let encoding = opened.metadata().get("grpc-encoding").cloned();
            assert_eq!(encoding.is_some(), packs);
            let Some(Event::Full(bytes)) = next(&mut opened.into_inner()).await else {
                panic!("the newest comes first");
            };
            read.push(bytes);
        }
        assert_eq!(read[0], read[1]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_transfers_leadership_before_it_shuts_down() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    // The leader can only transfer leadership to a follower that has responded to it.
    until("the others to have answered", || async {
        (cluster.server(leader).node().answered().len() == 2).then_some(())
    })
    .await;
    let term = cluster.server(leader).node().standing().term;
    cluster.stop(leader).await;
    let standings = cluster.servers.iter().flatten();
    let standings: Vec<_> = standings.map(|server| server.node().standing()).collect();
    let leads = standings.iter().find(|standing| standing.is_leader());
    let next = leads.unwrap_or_else(|| panic!("nobody leads: {standings:?}"));
    assert!(next.term > term);
}
