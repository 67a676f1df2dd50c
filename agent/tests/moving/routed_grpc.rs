//! Routing for an arbitrary gRPC service. The client's channel picks the node, the guard admits only what
//! that node may serve, and a change of owner costs one retry.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use annulus_agent::{Admission, EpochGuard, Intent, NodeView, grpc::Guarded};
use annulus_client::{
    Client, Dial, Router, RouterConfig,
    grpc::{RingChannel, RouteBy},
};
use annulus_proto::{snapshot::encode, v1};
use annulus_ring::{Endpoint, Epoch, Handle, Incarnation, Lookup, Snapshot};
use annulus_test_support::rings;
use prost::Message as _;
use tokio::net::TcpListener;
use tonic::{Code, Request, Response, Status, transport::server::TcpIncoming};

const NODES: [&str; 3] = ["a", "b", "c"];

/// A service that knows nothing about rings. It records each request's text and admission epoch.
#[derive(Clone, Default)]
struct Notebook(Arc<Mutex<BTreeMap<String, Epoch>>>);

#[tonic::async_trait]
impl v1::watch_server::Watch for Notebook {
    type WatchStream = futures::stream::Empty<Result<v1::WatchEvent, Status>>;

    async fn watch(
        &self,
        _: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("no streams here"))
    }

    async fn report_applied(
        &self,
        request: Request<v1::ReportAppliedRequest>,
    ) -> Result<Response<v1::ReportAppliedResponse>, Status> {
        let admission = request.extensions().get::<Arc<Admission>>().cloned();
        let admission = admission.ok_or_else(|| Status::internal("it came past the guard"))?;
        let text = request.into_inner().watcher;
        self.0.lock().unwrap().insert(text, admission.epoch);
        Ok(Response::new(v1::ReportAppliedResponse::default()))
    }
}

/// A ring of three nodes at these endpoints. Every slot changes its owner with each epoch.
fn ring(epoch: u64, endpoints: &[String]) -> Snapshot {
    let mut ring = rings::ring(epoch);
    for (member, endpoint) in ring.members.iter_mut().zip(endpoints) {
        member.endpoint = Endpoint::new(endpoint).unwrap();
    }
    ring
}

fn view(snapshot: &Snapshot, handle: u16) -> NodeView {
    let node = snapshot.members[usize::from(handle)].node_id.clone();
    NodeView {
        incarnation: Some(Incarnation(1)),
        lookup: Some(Arc::new(
            Lookup::compile(Arc::new(snapshot.clone())).unwrap(),
        )),
        reigns: Arc::from([snapshot.epoch; 1 << rings::BITS]),
        last_changes: Arc::from([snapshot.epoch; 1 << rings::BITS]),
        own: Some(Handle(handle)),
        ..NodeView::unknown(snapshot.ring.clone(), node)
    }
}

/// A client that holds this snapshot and never receives a newer one.
fn left_behind(dir: &Path, ring: &Snapshot) -> Client {
    let file = dir.join("notes.snapshot");
    let bytes = v1::SnapshotBytes::from(&encode(ring, &Default::default())).encode_to_vec();
    std::fs::write(&file, bytes).unwrap();
    let client = Client::builder(rings::RING).file(&file);
    client.connect_lazy().unwrap()
}

type Nodes = Vec<(Notebook, EpochGuard)>;

/// Starts the nodes at epoch 1, and returns them with their addresses.
async fn nodes(forwarding: bool) -> (Nodes, Vec<String>) {
    let (mut listeners, mut endpoints) = (Vec::new(), Vec::new());
    for _ in NODES {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        endpoints.push(listener.local_addr().unwrap().to_string());
        listeners.push(listener);
    }
    let first = ring(1, &endpoints);
    let mut nodes = Vec::new();
    for (handle, listener) in (0..).zip(listeners) {
        let (notebook, guard) = (
            Notebook::default(),
            EpochGuard::detached(view(&first, handle)),
        );
        let service = v1::watch_server::WatchServer::new(notebook.clone());
        let mut service = Guarded::new(service, guard.clone(), |_| Intent::Write);
        if forwarding {
            service = service.forwarding(Dial::default());
        }
        let server = tonic::transport::Server::builder().add_service(service);
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        nodes.push((notebook, guard));
    }
    (nodes, endpoints)
}

#[tokio::test]
async fn requests_to_a_guarded_grpc_service_follow_ownership_changes() {
    let (nodes, endpoints) = nodes(false).await;
    let first = ring(1, &endpoints);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("notes.snapshot");
    let publish = |snapshot: &Snapshot| {
        let bytes = v1::SnapshotBytes::from(&encode(snapshot, &Default::default())).encode_to_vec();
        let new = dir.path().join("new");
        std::fs::write(&new, bytes).unwrap();
        std::fs::rename(&new, &file).unwrap();
    };
    publish(&first);
    let client = Client::builder(rings::RING)
        .file(&file)
        .connect_lazy()
        .unwrap();
    let config = RouterConfig {
        refresh_wait: Duration::from_secs(10),
        ..RouterConfig::default()
    };
    let channel = RingChannel::new(Router::new(client.clone(), config));
    let notes = v1::watch_client::WatchClient::new(channel);
    let write = |key: &str| {
        let mut request = Request::new(v1::ReportAppliedRequest {
            watcher: key.to_owned(),
            ..v1::ReportAppliedRequest::default()
        });
        request
            .extensions_mut()
            .insert(RouteBy::owner_of(key.to_owned()));
        request.set_timeout(Duration::from_secs(20));
        let mut notes = notes.clone();
        async move { notes.report_applied(request).await }
    };
    let written = |node: usize, key: &str| nodes[node].0.0.lock().unwrap().get(key).copied();

    for key in 0..20 {
        let key = format!("key {key}");
        write(&key).await.unwrap();
        let owner = client.lookup(key.as_bytes()).unwrap().handles()[0].0;
        for (node, name) in NODES.iter().enumerate() {
            let expected = (node == usize::from(owner)).then_some(Epoch(1));
            assert_eq!(written(node, &key), expected, "{key} at {name}");
        }
    }

    // The nodes adopt the new epoch first, and reject the client until it has that epoch too.
    let mut second = ring(2, &endpoints);
    second.previous_checksum = encode(&first, &Default::default()).checksum;
    for (handle, (_, guard)) in (0..).zip(&nodes) {
        guard.adopt(view(&second, handle));
    }
    let late = write("late");
    let response = async {
        tokio::task::yield_now().await;
        publish(&second);
    };
    let (answer, ()) = tokio::join!(late, response);
    answer.unwrap();
    let owner = usize::from(client.lookup(b"late").unwrap().handles()[0].0);
    assert_eq!(written(owner, "late"), Some(Epoch(2)));
    let everywhere: Vec<_> = (0..3).filter_map(|node| written(node, "late")).collect();
    assert_eq!(everywhere.len(), 1, "written once");

    // A request without a routing key is rejected, and so is one that bypasses `RingChannel`.
    let mut keyless = notes.clone();
    let refused = keyless
        .report_applied(v1::ReportAppliedRequest::default())
        .await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().contains("RouteBy"), "{refused}");
    let endpoint = format!("http://{}", endpoints[0]);
    let plain = tonic::transport::Endpoint::from_shared(endpoint).unwrap();
    let mut plain = v1::watch_client::WatchClient::new(plain.connect_lazy());
    let refused = plain
        .report_applied(v1::ReportAppliedRequest::default())
        .await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(
        refused.message().contains("annulus-generation"),
        "{refused}"
    );

    // A request for another ring, whose node used to have this address, is rejected.
    let mut strange = Request::new(v1::ReportAppliedRequest::default());
    let stamped = strange.metadata_mut();
    for (header, value) in [
        ("annulus-generation", "0"),
        ("annulus-epoch", "2"),
        ("annulus-ring", "other"),
    ] {
        stamped.insert(header, value.parse().unwrap());
    }
    let refused = plain.report_applied(strange).await.unwrap_err();
    assert_eq!(
        refused.metadata().get("annulus-refused").unwrap(),
        "unavailable"
    );
    assert!(refused.message().contains("serves ring cache"), "{refused}");
}

/// A rejection must name the owner, or a client without the new epoch could never reach it.
#[tokio::test]
async fn a_client_with_an_outdated_snapshot_follows_redirects_to_the_owner() {
    let (nodes, endpoints) = nodes(false).await;
    let first = ring(1, &endpoints);
    let dir = tempfile::tempdir().unwrap();
    let client = left_behind(dir.path(), &first);
    let config = RouterConfig {
        refresh_wait: Duration::from_millis(1),
        ..RouterConfig::default()
    };
    let router = Router::new(client, config);
    let mut notes = v1::watch_client::WatchClient::new(RingChannel::new(router));
    let mut second = ring(2, &endpoints);
    second.previous_checksum = encode(&first, &Default::default()).checksum;
    for (handle, (_, guard)) in (0..).zip(&nodes) {
        guard.adopt(view(&second, handle));
    }
    let now = Lookup::compile(Arc::new(second)).unwrap();
    for key in 0..20 {
        let key = format!("key {key}");
        let mut request = Request::new(v1::ReportAppliedRequest {
            watcher: key.clone(),
            ..v1::ReportAppliedRequest::default()
        });
        let route = RouteBy::owner_of(key.clone());
        request.extensions_mut().insert(route);
        notes.report_applied(request).await.unwrap();
        let owner = now.route(key.as_bytes()).unwrap().handles()[0];
        let written = nodes[usize::from(owner.0)]
            .0
            .0
            .lock()
            .unwrap()
            .get(&key)
            .copied();
        assert_eq!(written, Some(Epoch(2)), "{key}");
    }
}

#[tokio::test]
async fn a_node_forwards_a_request_to_the_owner_at_most_once() {
    let (nodes, endpoints) = nodes(true).await;
    let first = ring(1, &endpoints);
    let dir = tempfile::tempdir().unwrap();
    let client = left_behind(dir.path(), &first);
    let config = RouterConfig {
        max_tries: std::num::NonZeroU32::MIN,
        ..RouterConfig::default()
    };
    let router = Router::new(client.clone(), config);
    let mut notes = v1::watch_client::WatchClient::new(RingChannel::new(router.clone()));
    let mut write = async |name: &str, key: &[u8]| {
        let mut request = Request::new(v1::ReportAppliedRequest {
            watcher: name.to_owned(),
            ..v1::ReportAppliedRequest::default()
        });
        let route = RouteBy::owner_of(key.to_vec());
        request.extensions_mut().insert(route);
        notes.report_applied(request).await
    };
    let written = |key: &str| -> Vec<usize> {
        let has = |node: &usize| nodes[*node].0.0.lock().unwrap().contains_key(key);
        (0..NODES.len()).filter(has).collect()
    };

    // The nodes move to an epoch that the client never receives, and the client does not retry.
    let mut second = ring(2, &endpoints);
    second.previous_checksum = encode(&first, &Default::default()).checksum;
    for (handle, (_, guard)) in (0..).zip(&nodes) {
        guard.adopt(view(&second, handle));
    }
    let now = Lookup::compile(Arc::new(second.clone())).unwrap();
    let mut keys: Vec<Vec<u8>> = (0..20).map(|key| format!("key {key}").into()).collect();
    // Forwarding treats keys as raw bytes, without trimming, normalizing or decoding them.
    let odd: [&[u8]; 7] = [
        b"",
        b"\0",
        b"\xff\xfe",
        b"line\n",
        b" ",
        "\u{e9}".as_bytes(),
        "e\u{301}".as_bytes(),
    ];
    keys.extend(odd.map(<[u8]>::to_vec));
    for key in &keys {
        let name = format!("{key:?}");
        write(&name, key).await.unwrap();
        let owner = now.route(key).unwrap().handles()[0].0;
        assert_eq!(written(&name), [usize::from(owner)], "{name}");
    }
    assert_eq!(router.stats().tries, keys.len() as u64);
    assert_eq!(
        client.status().refresh_count,
        1,
        "it was told that it is late"
    );

    // Node a is one more epoch ahead, so requests forwarded to it have yet another owner. It must reject
    // them instead of forwarding again.
    let third = ring(3, &endpoints);
    nodes[0].1.adopt(view(&third, 0));
    let mut refused = 0;
    for key in 20..80 {
        let key = format!("key {key}");
        if client.lookup(key.as_bytes()).unwrap().handles()[0] == Handle(0) {
            continue;
        }
        if let Err(status) = write(&key, key.as_bytes()).await {
            let has = |text| status.message().contains(text);
            assert!(has("routed by epoch") || has("is unavailable"), "{status}");
            assert!(written(&key).is_empty(), "what is refused was not done");
            refused += 1;
        }
    }
    assert!(refused > 0);
}

#[tokio::test]
async fn a_client_that_reached_the_wrong_node_resolves_the_name_again() {
    let (nodes, endpoints) = nodes(false).await;
    let dir = tempfile::tempdir().unwrap();
    let client = left_behind(dir.path(), &ring(1, &endpoints));
    let mut keys = (0..).map(|key| format!("key {key}"));
    let key = keys.find(|key| client.lookup(key.as_bytes()).unwrap().handles()[0] == Handle(0));
    let key = key.unwrap();
    // Every name resolves to b at first, and to a afterwards.
    let resolved = Arc::new(Mutex::new(endpoints[1].clone()));
    let dns = resolved.clone();
    let dial = Dial::new(annulus_client::DialSettings::default(), move |_| {
        let address = format!("http://{}", dns.lock().unwrap());
        tonic::transport::Endpoint::from_shared(address)
            .unwrap()
            .connect_lazy()
    });
    let channel = RingChannel::with_dial(Router::new(client, RouterConfig::default()), dial);
    let mut notes = v1::watch_client::WatchClient::new(channel);
    let mut write = async || {
        let mut request = Request::new(v1::ReportAppliedRequest::default());
        request
            .extensions_mut()
            .insert(RouteBy::owner_of(key.clone()));
        request.set_timeout(Duration::from_millis(200));
        notes.report_applied(request).await
    };
    write().await.unwrap_err();
    resolved.lock().unwrap().clone_from(&endpoints[0]);
    let served = async { while write().await.is_err() {} };
    tokio::time::timeout(Duration::from_secs(30), served)
        .await
        .unwrap();
    assert_eq!(nodes[0].0.0.lock().unwrap().len(), 1);
    assert!(nodes[1].0.0.lock().unwrap().is_empty());
}
