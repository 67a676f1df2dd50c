//! The responses that the middleware makes itself, in the request's protocol.

use bytes::Bytes;
use http::{
    HeaderValue, Response, StatusCode,
    header::{CONTENT_TYPE, RETRY_AFTER},
    request::Parts,
};
use http_body_util::Full;
use tonic::{Status, body::Body};

const REFUSED: &str = "annulus-refused";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Protocol {
    Http,
    Grpc,
}

impl Protocol {
    pub(super) fn of(head: &Parts) -> Self {
        let content_type = head.headers.get(CONTENT_TYPE);
        let suffix =
            content_type.and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"));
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
