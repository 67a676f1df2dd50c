//! Forwards a request to its owner, so that neither the owner nor the caller sees a difference.

use std::{
    collections::BTreeMap,
    future::pending,
    net::{IpAddr, SocketAddr},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use annulus_ring::{Endpoint, node::MAX_MEMBERS};
use annulus_security::rustls::ClientConfig;
use axum::extract::ConnectInfo;
use futures::FutureExt;
use http::{
    HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, Version,
    header::{CONNECTION, CONTENT_LENGTH, FORWARDED, HOST, TE, TRANSFER_ENCODING, UPGRADE},
    request::Parts,
    uri::{Authority, PathAndQuery},
};
use http_body::Body as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::{
    client::legacy::{Client, ResponseFuture},
    rt::TokioIo,
};
use parking_lot::Mutex;
use tokio::{
    sync::{broadcast, watch},
    time::{Instant, sleep},
};
use tonic::{body::Body, transport::server::TcpConnectInfo};

use super::{
    Options, Origin,
    body::Cuttable,
    connect::{self, Connector},
    respond::Protocol,
    upgrade,
};
use crate::{Error, error::explain, protocol::Routes};

const GENERATION: &str = "annulus-generation";
const EPOCH: &str = "annulus-epoch";
const HOPS: &str = "annulus-hops";
const FORWARDED_FOR: &str = "x-forwarded-for";
/// How long an owner that is marked down has to start its response. It may be back, and waiting to be marked up.
const DOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// New calls leave a shared connection that has answered none for this long. Pings would tell too, but gRPC
/// servers close a connection that sends them often.
const SILENCE: Duration = Duration::from_secs(3);
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];

pub(super) fn origin_of(headers: &HeaderMap) -> Origin {
    fn number<T: FromStr>(headers: &HeaderMap, name: &str) -> Option<T> {
        headers.get(name)?.to_str().ok()?.parse().ok()
    }
    Origin {
        generation: number(headers, GENERATION).unwrap_or(0),
        epoch: number(headers, EPOCH).unwrap_or(0),
        hops: number(headers, HOPS).unwrap_or(1),
    }
}

/// Keeps the headers of an upgrade, which apply to the next connection too.
fn remove_hop_by_hop(headers: &mut HeaderMap, is_upgrade: bool) {
    let upgrade = headers.get(UPGRADE).filter(|_| is_upgrade).cloned();
    let lists = headers.get_all(CONNECTION).iter();
    let named: Vec<String> = lists
        .filter_map(|list| list.to_str().ok())
        .flat_map(|list| list.split(','))
        .map(|name| name.trim().to_owned())
        .collect();
    for name in named.iter().map(String::as_str).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
    if let Some(protocol) = upgrade {
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, protocol);
    }
}

/// Names the caller last, so that an owner that trusts its peers does not believe what the caller claimed.
fn append_caller(head: &mut Parts) -> http::Result<()> {
    let axum = head.extensions.get::<ConnectInfo<SocketAddr>>();
    let tonic = || head.extensions.get::<TcpConnectInfo>()?.remote_addr();
    let address = axum.map(|info| info.0).or_else(tonic);
    let address = address.map(|peer| peer.ip().to_canonical());
    let plain = address.map_or_else(|| "unknown".to_owned(), |ip| ip.to_string());
    let node = match address {
        Some(IpAddr::V6(_)) => format!("for=\"[{plain}]\""),
        _ => format!("for={plain}"),
    };
    let node = head
        .headers
        .contains_key(FORWARDED)
        .then_some(("forwarded", node));
    for (name, last) in [(FORWARDED_FOR, plain)].into_iter().chain(node) {
        let earlier = head.headers.get_all(name).iter().map(HeaderValue::as_bytes);
        let list = Vec::from_iter(earlier.chain([last.as_bytes()])).join(&b", "[..]);
        head.headers.insert(name, HeaderValue::from_bytes(&list)?);
    }
    Ok(())
}

struct Pool {
    client: Client<Connector, Body>,
    unanswered_since: Option<Instant>,
}

pub(super) struct Forwarder {
    pools: Mutex<BTreeMap<(Endpoint, Protocol), Pool>>,
    tls: Option<Arc<ClientConfig>>,
    timeout: Option<Duration>,
    grace: Option<Duration>,
    /// The owners whose requests must fail.
    failed: broadcast::Sender<Endpoint>,
    /// Whether the shutdown call has returned.
    stopped: watch::Sender<bool>,
}

impl Forwarder {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            pools: Mutex::default(),
            tls: options.tls.clone(),
            timeout: options.forward_timeout,
            grace: options.grace,
            failed: broadcast::Sender::new(256),
            stopped: watch::Sender::new(false),
        }
    }

    /// Fails the requests to each member that `next` marks down, or that was down and has now left.
    pub(super) fn see_routes(&self, last: &Routes, next: &Routes) {
        let marked = next
            .down_services()
            .filter(|service| last.is_down(service) != Some(true));
        let removed = last
            .down_services()
            .filter(|service| next.is_down(service).is_none());
        for owner in marked.chain(removed) {
            drop(self.failed.send(owner.clone()));
        }
    }

    /// With a grace, closes the forwarded connections, which would keep the server from stopping.
    pub(super) fn stop(&self) {
        self.stopped.send_replace(self.grace.is_some());
    }

    /// Resolves when a request to `to` must end.
    fn cut(&self, to: &Endpoint, is_upgrade: bool) -> impl Future<Output = ()> + Send + use<> {
        let (mut failed, mut stopped) = (self.failed.subscribe(), self.stopped.subscribe());
        let (to, grace) = (to.clone(), self.grace.filter(|_| !is_upgrade));
        let owner_failed = async move {
            loop {
                match failed.recv().await {
                    Ok(owner) if owner == to => return,
                    Err(broadcast::error::RecvError::Closed) => pending().await,
                    _ => {}
                }
            }
        };
        let service_stopped = async move {
            let is_gone = stopped.wait_for(|stopped| *stopped).await.is_err();
            sleep_for((!is_gone).then(|| grace.unwrap_or_default())).await;
        };
        async move {
            tokio::select! {
                biased;
                () = owner_failed => {}
                () = service_stopped => {}
            }
        }
    }

    pub(super) async fn forward(
        &self,
        to: &Endpoint,
        is_down: bool,
        origin: Origin,
        mut head: Parts,
        body: Body,
    ) -> Response<Body> {
        let protocol = Protocol::of(&head);
        let caller = self.grace.and_then(|_| upgrade::take(&mut head));
        let mut cut = self.cut(to, caller.is_some()).boxed();
        let sending = match self.send(to, origin, caller.is_some(), head, body) {
            Ok(sending) => sending,
            Err(error) => return protocol.refused(format!("cannot forward to {to}: {error}")),
        };
        let limit = (self.timeout.into_iter()).chain(is_down.then_some(DOWN_TIMEOUT));
        let answer = tokio::select! {
            biased;
            answer = sending => Ok(answer),
            () = &mut cut => Err("it was marked down, or this service is stopping"),
            () = sleep_for(limit.min()) => Err("the time is up"),
        };
        let mut response = match answer {
            Ok(Ok(mut response)) => {
                if let Some(pool) = self.pools.lock().get_mut(&(to.clone(), protocol)) {
                    pool.unanswered_since = None;
                }
                let switches = response.status() == StatusCode::SWITCHING_PROTOCOLS;
                remove_hop_by_hop(response.headers_mut(), switches);
                *response.version_mut() = Version::default();
                match caller.filter(|_| switches) {
                    Some(caller) => {
                        let tunnel = tunnel(caller, hyper::upgrade::on(&mut response)).boxed();
                        tokio::spawn(futures::future::select(cut, tunnel).map(drop));
                        response.map(Body::new)
                    }
                    None => response.map(|body| Cuttable::wrap(Body::new(body), cut)),
                }
            }
            Ok(Err(error)) if error.is_connect() => {
                protocol.refused(explain(&format!("cannot connect to {to}"), &error))
            }
            Ok(Err(error)) => protocol.unknown(&explain(&format!("no response from {to}"), &error)),
            Err(reason) => protocol.unknown(&format!("no response from {to}: {reason}")),
        };
        response.headers_mut().insert(EPOCH, origin.epoch.into());
        response
    }

    fn send(
        &self,
        to: &Endpoint,
        origin: Origin,
        is_upgrade: bool,
        mut head: Parts,
        body: Body,
    ) -> http::Result<ResponseFuture> {
        let protocol = Protocol::of(&head);
        let lists = head
            .headers
            .get_all(TE)
            .iter()
            .filter_map(|list| list.to_str().ok());
        let accepts_trailers = (lists.flat_map(|list| list.split(',')))
            .any(|coding| coding.trim().eq_ignore_ascii_case("trailers"));
        remove_hop_by_hop(&mut head.headers, is_upgrade);
        append_caller(&mut head)?;
        let headers = &mut head.headers;
        if accepts_trailers {
            headers.insert(TE, HeaderValue::from_static("trailers"));
        }
        headers.insert(GENERATION, origin.generation.into());
        headers.insert(EPOCH, origin.epoch.into());
        headers.insert(HOPS, origin.hops.into());

        let mut authority = to.as_str();
        let requested = head.uri.authority().map(Authority::as_str);
        if protocol == Protocol::Grpc {
            head.version = Version::HTTP_2;
            authority = requested.unwrap_or(authority);
        } else {
            // Every service accepts HTTP/1.1, because the hooks use it.
            head.version = Version::HTTP_11;
            if let Some(host) = requested {
                headers.insert(HOST, HeaderValue::from_str(host)?);
            }
            // Without this, hyper omits the body of a GET whose length is unknown.
            if body.size_hint().exact().is_none() && !headers.contains_key(CONTENT_LENGTH) {
                headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
            }
        }
        let path = head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
        let uri = Uri::builder().scheme("http").authority(authority);
        head.uri = uri.path_and_query(path).build()?;
        head.extensions.clear();
        let client = self.client(to, protocol)?;
        Ok(client.request(Request::from_parts(head, body)))
    }

    fn client(&self, to: &Endpoint, protocol: Protocol) -> http::Result<Client<Connector, Body>> {
        let (mut pools, key) = (self.pools.lock(), (to.clone(), protocol));
        if let Some(pool) = pools.get_mut(&key)
            && (pool.unanswered_since.get_or_insert_with(Instant::now)).elapsed() < SILENCE
        {
            return Ok(pool.client.clone());
        }
        // The addresses of former members must not accumulate.
        if pools.len() >= MAX_MEMBERS {
            pools.clear();
        }
        let address = format!("http://{to}").parse::<Uri>()?;
        let is_http2 = protocol == Protocol::Grpc;
        let client = connect::client(Some(address), self.tls.as_deref(), is_http2);
        let pool = Pool {
            client: client.clone(),
            unanswered_since: Some(Instant::now()),
        };
        pools.insert(key, pool);
        Ok(client)
    }
}

/// Sleeps forever without a duration.
async fn sleep_for(duration: Option<Duration>) {
    match duration {
        Some(duration) => sleep(duration).await,
        None => pending().await,
    }
}

async fn tunnel(caller: OnUpgrade, owner: OnUpgrade) -> Result<(), Error> {
    let (mut caller, mut owner) = (TokioIo::new(caller.await?), TokioIo::new(owner.await?));
    tokio::io::copy_bidirectional(&mut caller, &mut owner).await?;
    Ok(())
}
