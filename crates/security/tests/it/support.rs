use std::{
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use annulus_security::{
    Authority, CA_VALIDITY, CALLER_HEADER, CERT_VALIDITY, Caller, Expect, Gate, Identity, Issued,
    Limits, Tls, TlsFiles,
};
use futures::{StreamExt as _, stream};
use prometheus_client::{encoding::text, registry::Registry};
use tempfile::TempDir;
use tonic::{
    Request, Response, Status, Streaming,
    transport::{self, Channel, Endpoint, server::TcpIncoming},
};
use tonic_prost::ProstCodec;
use tonic_types::StatusExt as _;

pub const WATCH: &str = "/annulus.v1.Watch/Watch";
pub const JOIN: &str = "/annulus.v1.Admin/JoinNode";

pub struct Pki {
    pub dir: TempDir,
    pub ca: Authority,
}

impl Pki {
    pub fn new() -> Self {
        let dir = TempDir::new().unwrap();
        Authority::create(dir.path(), CA_VALIDITY).unwrap();
        Self {
            ca: Authority::open(dir.path()).unwrap(),
            dir,
        }
    }

    pub fn issue(&self, identity: &str) -> Issued {
        self.ca
            .issue(&identity.parse().unwrap(), &[], CERT_VALIDITY)
            .unwrap()
    }

    pub fn issue_until(&self, identity: &str, until: SystemTime) -> Issued {
        let identity: Identity = identity.parse().unwrap();
        self.ca
            .issue_between(&identity, &[], until - CERT_VALIDITY, until)
            .unwrap()
    }

    /// Files that present `issued` and trust this CA.
    pub fn files(&self, issued: &Issued) -> TlsFiles {
        let unique = self.dir.path().read_dir().unwrap().count();
        issued.write(self.dir.path(), &unique.to_string()).unwrap()
    }

    pub fn load(&self, issued: &Issued) -> Tls {
        Tls::load(self.files(issued)).unwrap()
    }

    pub fn tls(&self, identity: &str) -> Tls {
        self.load(&self.issue(identity))
    }

    pub fn server(&self, limits: Limits) -> Server {
        Server::start(Gate::for_ring(Some(self.tls("server/s")), limits, "a"))
    }
}

/// The fields in which real requests name rings.
#[derive(Clone, prost::Message)]
pub struct Fields {
    #[prost(string, tag = "1")]
    pub first: String,
    #[prost(string, tag = "2")]
    pub second: String,
    #[prost(message, repeated, tag = "4")]
    pub also: Vec<Fields>,
}

pub fn fields(first: &str, second: &str) -> Fields {
    Fields {
        first: first.into(),
        second: second.into(),
        also: Vec::new(),
    }
}

/// Answers every RPC with the caller's name, and leaves the stream open.
pub struct Server {
    pub address: SocketAddr,
    pub gate: Gate,
}

impl Server {
    pub fn with(tls: Tls) -> Self {
        Self::start(Gate::new(Some(tls), Limits::default()))
    }

    pub fn start(gate: Gate) -> Self {
        let sockets = TcpIncoming::bind(([127, 0, 0, 1], 0).into())
            .unwrap()
            .with_nodelay(Some(true));
        let address = sockets.local_addr().unwrap();
        let router = axum::Router::new().fallback(|request: axum::extract::Request| async {
            let handler = tower::service_fn(|request: Request<Fields>| async move {
                assert!(request.remote_addr().is_some());
                let name = Ok::<_, Status>(Caller::of(&request).to_string());
                Ok(Response::new(stream::iter([name]).chain(stream::pending())))
            });
            tonic::server::Grpc::new(ProstCodec::default())
                .server_streaming(handler, request)
                .await
        });
        let routes = gate.routes_with(router.into(), &["app.Data"]);
        tokio::spawn(
            transport::Server::builder()
                .add_routes(routes)
                .serve_with_incoming(gate.incoming(sockets)),
        );
        Self { address, gate }
    }

    pub fn endpoint(&self) -> Endpoint {
        format!("http://{}", self.address)
            .parse::<Endpoint>()
            .unwrap()
            .connect_timeout(Duration::from_secs(30))
    }

    pub fn dial(&self, tls: &Tls) -> Channel {
        tls.channel(self.endpoint(), Expect::Server)
    }

    pub async fn wait_for_metric(&self, line: &str) {
        let mut registry = Registry::with_prefix("annulus");
        self.gate.register(&mut registry);
        until(async || {
            let mut page = String::new();
            text::encode(&mut page, &registry).unwrap();
            page.contains(&format!("\nannulus_{line}"))
        })
        .await;
    }
}

pub async fn open(
    channel: &Channel,
    path: &str,
    request: Request<Fields>,
) -> Result<(String, Streaming<String>), Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let mut stream = client
        .server_streaming(request, path.parse().unwrap(), ProstCodec::default())
        .await?
        .into_inner();
    Ok((stream.message().await?.unwrap(), stream))
}

pub async fn watch(channel: &Channel) -> Result<Streaming<String>, Status> {
    Ok(open(channel, WATCH, Request::new(fields("a", ""))).await?.1)
}

/// The caller that the handler saw, or the reason for the refusal.
pub async fn send(
    channel: &Channel,
    path: &str,
    request: impl tonic::IntoRequest<Fields>,
) -> String {
    match open(channel, path, request.into_request()).await {
        Ok((caller, _)) => caller,
        Err(status) => status
            .get_details_error_info()
            .map_or_else(|| status.to_string(), |info| info.reason),
    }
}

pub async fn call(channel: &Channel, path: &str) -> String {
    send(channel, path, fields("a", "a")).await
}

pub async fn join_as(channel: &Channel, caller: &str) -> String {
    let mut request = Request::new(fields("", "a"));
    request
        .metadata_mut()
        .insert(CALLER_HEADER, caller.parse().unwrap());
    send(channel, JOIN, request).await
}

pub async fn bounded<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), future)
        .await
        .unwrap()
}

pub async fn until(condition: impl AsyncFn() -> bool) {
    bounded(async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}
