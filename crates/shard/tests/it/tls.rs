//! Who may order steps and read rows, and whom the owner sees as a forwarded call's caller.

use std::{net::TcpListener, os::fd::AsFd as _, sync::Arc};

use annulus_security::{Authority, CA_VALIDITY, CERT_VALIDITY, Caller, Expect, Tls};
use annulus_shard::{
    Config, Shard, StartError,
    client::{
        Dial,
        grpc::{headers, original_caller},
    },
    mover::check::Probe as _,
};
use http::{Request, Response};
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tonic::{Code, Status, body::Body, metadata::MetadataValue};
use tower::ServiceExt as _;

use crate::{
    memory::Memory,
    rig::{MOVING, Node, RING, Servers, WHOLE_MOVE, cut_off, key},
};

struct Pki(TempDir, Authority);

impl Pki {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let authority = Authority::create(dir.path(), CA_VALIDITY).unwrap();
        Self(dir, authority)
    }

    fn tls(&self, identity: &str) -> Tls {
        let identity: annulus_security::Identity = identity.parse().unwrap();
        let hosts = ["127.0.0.1".to_owned()];
        let hosts = if identity.role().listens() {
            &hosts[..]
        } else {
            &[]
        };
        let issued = self.1.issue(&identity, hosts, CERT_VALIDITY).unwrap();
        let name = self.0.path().read_dir().unwrap().count().to_string();
        Tls::load(issued.write(self.0.path(), &name).unwrap()).unwrap()
    }

    /// A ring whose slot has moved from `a` to `b`. The handler of `b` answers with the callers that it sees.
    async fn ring(&self) -> (Servers, [Node; 2]) {
        let start = |name| {
            Node::start(
                name,
                cut_off(RING, Some(self.tls(&format!("node/{name}?ring={RING}")))),
            )
        };
        let mut nodes = [start("a").await, start("b").await];
        nodes[1].handler = Arc::new(|_, request| {
            let request = tonic::Request::from_http(request);
            let callers = format!("{} via {}", original_caller(&request), Caller::of(&request));
            Box::pin(async {
                Ok(Response::builder()
                    .header("callers", callers)
                    .body(Body::empty())
                    .unwrap())
            })
        });
        nodes[1].restart().await;
        let dial = Dial::from(Some(self.tls(&format!("operator/mover?ring={RING}"))));
        let servers = Servers::new(&nodes, dial);
        servers.bootstrap().await;
        servers.run(&WHOLE_MOVE, 0).await;
        (servers, nodes)
    }

    async fn call(&self, identity: &str, node: &Node, path: &str, claims: &str) -> Response<Body> {
        let mut metadata = tonic::metadata::MetadataMap::new();
        metadata.insert_bin(
            headers::KEY,
            MetadataValue::from_bytes(key(MOVING, 0).as_bytes()),
        );
        metadata.insert(headers::ORIGINAL_CALLER, claims.parse().unwrap());
        let mut request = Request::post(path).body(Body::empty()).unwrap();
        *request.headers_mut() = metadata.into_headers();
        let dial = Dial::from(Some(self.tls(identity))).expecting(Expect::Node);
        let channel = dial
            .channel(&node.member().address.parse().unwrap())
            .unwrap();
        channel.oneshot(request).await.unwrap()
    }
}

#[tokio::test]
async fn only_operators_order_steps_and_only_the_rings_nodes_read_rows() {
    let pki = Pki::new();
    let (servers, [a, _b]) = pki.ring().await;
    let operators = ["operator/x", "admin/x"].as_slice();
    for (path, allowed) in [
        ("/annulus.shard.v1.Shard/Step", operators),
        ("/annulus.shard.v1.Shard/Inspect", operators),
        ("/annulus.shard.v1.Shard/Measure", operators),
        ("/annulus.shard.v1.Shard/Probe", operators),
        ("/annulus.shard.v1.Shard/Read", &["node/x"]),
        ("/test.Service/Call", &["node/x", "client/x"]),
    ] {
        for identity in [
            "operator/x",
            "admin/x",
            "node/x",
            "client/x",
            "viewer/x",
            "node/x?ring=other",
            "operator/x?ring=other",
        ] {
            let response = pki.call(identity, &a, path, "anonymous").await;
            let code = Status::from_header_map(response.headers()).map(|status| status.code());
            assert_eq!(
                code != Some(Code::PermissionDenied),
                allowed.contains(&identity),
                "{identity} {path}"
            );
        }
    }
    let probed = servers.mover.send(&a.member(), &[]).await.unwrap_err();
    assert!(probed.message.contains("belongs to ring users"), "{probed}");
}

#[tokio::test]
async fn the_owner_believes_an_original_caller_only_from_a_node_of_the_ring() {
    let pki = Pki::new();
    let (_servers, [a, b]) = pki.ring().await;
    for (identity, node, expected) in [
        ("client/app", &a, "client/app via node/a"),
        ("client/app", &b, "client/app via client/app"),
        ("node/x", &b, "client/claimed via node/x"),
    ] {
        let response = pki
            .call(identity, node, "/test.Service/Call", "client/claimed")
            .await;
        assert_eq!(response.headers()["callers"], expected);
    }
}

#[tokio::test]
async fn a_node_does_not_start_with_another_certificate() {
    let pki = Pki::new();
    for identity in ["node/b", "client/a", "node/a?ring=other"] {
        let client = cut_off(RING, Some(pki.tls(identity)));
        let opened =
            Shard::open(Memory::default(), client, Config::new("a".parse().unwrap())).await;
        assert!(matches!(opened, Err(StartError::Identity(_))), "{identity}");
    }
}

#[tokio::test]
async fn a_listener_off_loopback_needs_tls_or_the_opt_in() {
    let pki = Pki::new();
    let node = pki.tls("node/a");
    for (address, tls, insecure, is_allowed) in [
        ("0.0.0.0:0", None, false, false),
        ("0.0.0.0:0", None, true, true),
        ("0.0.0.0:0", Some(node), false, true),
        ("127.0.0.1:0", None, false, true),
    ] {
        let mut config = Config::new("a".parse().unwrap());
        config.insecure = insecure;
        let shard = Shard::open(Memory::default(), cut_off(RING, tls), config)
            .await
            .unwrap();
        // The socket is only bound, so nothing can connect to it.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(address.parse().unwrap()).unwrap();
        let listener = TcpListener::from(socket.as_fd().try_clone_to_owned().unwrap());
        let served = shard
            .server()
            .serve(listener.try_into().unwrap(), async {})
            .await;
        let is_refused =
            served.is_err_and(|error| error.to_string().contains("`Config::insecure`"));
        assert_eq!(is_refused, !is_allowed, "{address} {insecure}");
    }
}
