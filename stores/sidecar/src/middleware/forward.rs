//! Forwards a request to its owner, and reports failures in the request's protocol.

use std::{
    collections::BTreeMap,
    str::FromStr,
    sync::{Mutex, PoisonError},
    task::{Context, Poll},
};

use annulus_ring::{Endpoint, node::MAX_MEMBERS};
use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, Version,
    header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, RETRY_AFTER, TE, TRANSFER_ENCODING},
    request::Parts,
    uri::{Authority, PathAndQuery},
};
use http_body::Body as _;
use http_body_util::Full;
use hyper_util::client::legacy::{Client, ResponseFuture, connect::HttpConnector};
use tonic::{Status, body::Body};
use tower::Service;

use super::{
    Origin,
    peers::{client_builder, connector},
};
use crate::remote::explain;

const GENERATION: &str = "annulus-generation";
const EPOCH: &str = "annulus-epoch";
const HOPS: &str = "annulus-hops";
const REFUSED: &str = "annulus-refused";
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

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Protocol {
    Http,
    Grpc,
}

impl Protocol {
    pub(super) fn of(head: &Parts) -> Self {
        let content_type = head.headers.get(CONTENT_TYPE);
        let suffix = content_type.and_then(|it| it.as_bytes().strip_prefix(b"application/grpc"));
        match suffix {
            Some([] | [b'+' | b';', ..]) => Self::Grpc,
            _ => Self::Http,
        }
    }

    /// The response to a request that was not applied.
    pub(super) fn refused(self, reason: String) -> Response<Body> {
        let mut response = match self {
            Self::Grpc => Status::unavailable(reason).into_http(),
            Self::Http => {
                let mut response = text(StatusCode::SERVICE_UNAVAILABLE, reason);
                let seconds = HeaderValue::from_static("1");
                response.headers_mut().insert(RETRY_AFTER, seconds);
                response
            }
        };
        let kind = HeaderValue::from_static("unavailable");
        response.headers_mut().insert(REFUSED, kind);
        response
    }

    /// The response to a request that may have been applied.
    pub(super) fn unknown(self, reason: &str) -> Response<Body> {
        let reason = format!("{reason}; the request may have been applied");
        match self {
            Self::Grpc => Status::unknown(reason).into_http(),
            Self::Http => text(StatusCode::BAD_GATEWAY, reason),
        }
    }
}

pub(super) fn response(content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let content_type = HeaderValue::from_static(content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

pub(super) fn text(status: StatusCode, text: String) -> Response<Body> {
    let body = Body::new(Full::new(Bytes::from(text)));
    let mut response = response("text/plain; charset=utf-8", body);
    *response.status_mut() = status;
    response
}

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

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let lists = headers.get_all(CONNECTION).iter();
    let named: Vec<String> = lists
        .filter_map(|list| list.to_str().ok())
        .flat_map(|list| list.split(','))
        .map(|name| name.trim().to_owned())
        .collect();
    for name in named.iter().map(String::as_str).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
}

/// Connects to one address whatever a request's URI says, so that gRPC calls keep their `:authority`.
#[derive(Clone)]
struct FixedConnector {
    connector: HttpConnector,
    address: Uri,
}

impl Service<Uri> for FixedConnector {
    type Response = <HttpConnector as Service<Uri>>::Response;
    type Error = <HttpConnector as Service<Uri>>::Error;
    type Future = <HttpConnector as Service<Uri>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.connector.poll_ready(context)
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        self.connector.call(self.address.clone())
    }
}

/// Connection pools for other nodes. A pool resends only a request of which nothing was written.
#[derive(Default)]
pub(super) struct Forwarder {
    clients: Mutex<BTreeMap<(Endpoint, Protocol), Client<FixedConnector, Body>>>,
}

impl Forwarder {
    pub(super) async fn forward(
        &self,
        to: &Endpoint,
        origin: Origin,
        head: Parts,
        body: Body,
    ) -> Response<Body> {
        let protocol = Protocol::of(&head);
        let sending = match self.send(to, origin, head, body) {
            Ok(sending) => sending,
            Err(error) => return protocol.refused(format!("cannot forward to {to}: {error}")),
        };
        let mut response = match sending.await {
            Ok(mut response) => {
                remove_hop_by_hop(response.headers_mut());
                *response.version_mut() = Version::default();
                response.map(Body::new)
            }
            Err(error) if error.is_connect() => {
                protocol.refused(explain(&format!("cannot connect to {to}"), &error))
            }
            Err(error) => protocol.unknown(&explain(&format!("no response from {to}"), &error)),
        };
        response.headers_mut().insert(EPOCH, origin.epoch.into());
        response
    }

    fn send(
        &self,
        to: &Endpoint,
        origin: Origin,
        mut head: Parts,
        body: Body,
    ) -> http::Result<ResponseFuture> {
        let protocol = Protocol::of(&head);
        let headers = &mut head.headers;
        let accepts_trailers = headers.get(TE).is_some_and(|value| value == "trailers");
        remove_hop_by_hop(headers);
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

    fn client(
        &self,
        to: &Endpoint,
        protocol: Protocol,
    ) -> http::Result<Client<FixedConnector, Body>> {
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (to.clone(), protocol);
        if let Some(client) = clients.get(&key) {
            return Ok(client.clone());
        }
        // The addresses of former members must not accumulate.
        if clients.len() >= MAX_MEMBERS {
            clients.clear();
        }
        let connector = FixedConnector {
            connector: connector(),
            address: format!("http://{to}").parse::<Uri>()?,
        };
        let client = client_builder()
            .http2_only(protocol == Protocol::Grpc)
            .build(connector);
        clients.insert(key, client.clone());
        Ok(client)
    }
}
