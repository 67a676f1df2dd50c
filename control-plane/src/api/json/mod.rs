//! Offers the unary calls of `Admin`, `Lookup` and `Mover` as JSON over HTTP, in the unary form of the Connect protocol.
//!
//! Each request becomes a gRPC request to the server's own routes, so it passes the same access checks and limits. Its
//! JSON is read only when those routes ask for the message, which they do after they have authorized the caller.

mod body;
mod browsers;
mod error;
mod reply;
mod request;
mod required;
mod translate;

use std::{collections::HashMap, sync::Arc, time::Duration};

use annulus_proto::grpc;
use annulus_publish::Http;
use annulus_security::{Limits, Upload};
use axum::{Router, body::Body, extract::Request, response::Response};
use bytes::Bytes;
use futures::stream;
use http::{
    HeaderMap, HeaderValue, Method, StatusCode, Version,
    header::{CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS},
};
use http_body_util::BodyExt as _;
use prost_reflect::MethodDescriptor;
use tonic::{Code, Status, service::Routes};
use tower::ServiceExt as _;

use self::{body::SharedBody, browsers::Guard, error::Error};
use crate::{api::unary, context::Context};

const JSON: &str = "application/json";
const GZIP: &str = "gzip";
const TIMEOUT_HEADER: &str = "connect-timeout-ms";
const VERSION_HEADER: &str = "connect-protocol-version";
/// The longest timeout that `grpc-timeout` can express in milliseconds, about 28 hours.
const MAX_TIMEOUT_MS: u64 = 99_999_999;

struct Translator {
    grpc: Routes,
    guard: Guard,
    limits: Limits,
}

/// The handler of every request that is not gRPC. `grpc` must already be behind the server's gate.
pub(crate) fn service(grpc: Routes, context: &Context) -> Http {
    let limits = context.config.limits.gate();
    let translator = Arc::new(Translator {
        grpc: grpc.prepare(),
        guard: Guard::new(&context.config, context.gate.clone()),
        limits,
    });
    let handler = move |request: Request| {
        let translator = Arc::clone(&translator);
        async move { translator.respond(request).await }
    };
    Http {
        routes: Router::new().fallback(handler).into(),
        header_timeout: limits.handshake_timeout,
    }
}

impl Translator {
    async fn respond(&self, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let (is_http1, body) = (head.version < Version::HTTP_2, SharedBody::new(body));
        let mut response = match self.serve(Request::from_parts(head, body.clone())).await {
            Ok(response) => return response,
            Err(error) => error.into_response(),
        };
        if !body.discard().await && is_http1 {
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    async fn serve(&self, request: Request<SharedBody>) -> Result<Response, Error> {
        self.guard.check(&request)?;
        let method = method_of(&request)?;
        let timeout = timeout_of(request.headers())?;
        let call = self.call(self.to_grpc(request, &method, timeout));
        let message = match timeout {
            None => call.await?,
            Some(timeout) => tokio::time::timeout(timeout, call).await.map_err(|_| {
                let message = format!("no result within the deadline of {timeout:?}");
                grpc::error(
                    Code::DeadlineExceeded,
                    "UnknownOutcome",
                    &message,
                    HashMap::new(),
                )
            })??,
        };
        let json = translate::to_json(method.output(), message).await?;
        Ok(json_response(StatusCode::OK, json))
    }

    fn to_grpc(
        &self,
        request: Request<SharedBody>,
        method: &MethodDescriptor,
        timeout: Option<Duration>,
    ) -> Request {
        let (mut head, body) = request.into_parts();
        head.version = Version::HTTP_2;
        let headers = &mut head.headers;
        let encoding = headers.remove(CONTENT_ENCODING);
        let is_gzip =
            encoding.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(GZIP.as_bytes()));
        for name in [CONTENT_LENGTH.as_str(), "grpc-timeout", "grpc-encoding"] {
            headers.remove(name);
        }
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        if let Some(timeout) = timeout {
            let value = format!("{}m", timeout.as_millis());
            headers.insert(
                "grpc-timeout",
                value.parse().expect("digits are a valid header"),
            );
        }
        let (upload, limits, input) = (Upload::default(), self.limits, method.input());
        head.extensions.insert(upload.clone());
        let message = async move {
            let encode =
                |body| translate::from_json(input, body, is_gzip.then_some(limits.request_bytes));
            let mut body = body.lock().await;
            upload.receive(&mut body, &limits, encode).await
        };
        Request::from_parts(head, Body::from_stream(stream::once(message)))
    }

    /// Makes the gRPC call, and returns its response message with the gRPC prefix.
    async fn call(&self, request: Request) -> Result<Bytes, Status> {
        let Ok(response) = self.grpc.clone().oneshot(request).await;
        let (head, body) = response.into_parts();
        let body = body.collect().await?;
        match Status::from_header_map(body.trailers().unwrap_or(&head.headers)) {
            Some(status) if status.code() == Code::Ok => Ok(body.to_bytes()),
            Some(status) => Err(status),
            None => Err(Status::internal(
                "the call ended without a status; report this as a bug",
            )),
        }
    }
}

/// The method that a well-formed request calls.
fn method_of(request: &Request<SharedBody>) -> Result<MethodDescriptor, Error> {
    let target = request
        .uri()
        .path_and_query()
        .map_or("", |target| target.as_str());
    let Some(method) = unary::find(target) else {
        let message = format!(
            "{target:?} is not a unary call of annulus.v1.Admin, Lookup or Mover; expected a path such as \
             /annulus.v1.Admin/ListRings, without a query"
        );
        return Err(Error::unsupported(StatusCode::NOT_FOUND, &message));
    };
    if request.method() != Method::POST {
        let message = format!("found {}, expected POST with a JSON body", request.method());
        return Err(Error::unsupported(StatusCode::METHOD_NOT_ALLOWED, &message));
    }
    let headers = request.headers();
    let content_type = text(headers, CONTENT_TYPE.as_str()).unwrap_or_default();
    let media_type = content_type.split(';').next().unwrap_or_default();
    if !media_type.trim().eq_ignore_ascii_case(JSON) {
        let message = format!(
            "found the content type {content_type:?}, expected {JSON}; with curl, use --json"
        );
        return Err(Error::unsupported(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            &message,
        ));
    }
    for (name, expected) in [
        (CONTENT_ENCODING.as_str(), &["identity", GZIP][..]),
        (VERSION_HEADER, &["1"]),
    ] {
        if let Some(found) = text(headers, name)
            && !expected
                .iter()
                .any(|value| value.eq_ignore_ascii_case(found))
        {
            let expected = expected.join(" or ");
            let message = format!("{name}: found {found:?}, expected {expected}");
            return Err(Error::unsupported(StatusCode::NOT_IMPLEMENTED, &message));
        }
    }
    Ok(method)
}

fn timeout_of(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(found) = text(headers, TIMEOUT_HEADER) else {
        return Ok(None);
    };
    let ms: u64 = found.parse().map_err(|_| {
        error::bad_field(&format!(
            "{TIMEOUT_HEADER}: found {found:?}, expected a number of milliseconds"
        ))
    })?;
    Ok(Some(Duration::from_millis(ms.min(MAX_TIMEOUT_MS))))
}

/// A header's value, which is empty if it is not ASCII.
fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    Some(headers.get(name)?.to_str().unwrap_or_default())
}

fn json_response(status: StatusCode, mut json: Vec<u8>) -> Response {
    json.push(b'\n');
    let mut response = Response::new(Body::from(json));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    // Errors quote the request, so a browser must not take one for a page.
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
