//! Keeps a response's headers and trailers within what callers accept. h2 closes the connection for far larger ones, with
//! all its calls, and a handler makes them whenever it quotes a large input in an error.

use http::{HeaderMap, Response};
use http_body::Body as HttpBody;
use http_body_util::BodyExt as _;
use tonic::{Code, Status, body::Body, codegen::Bytes};

/// The most metadata in a request, as [`metadata_bytes`] counts it. Other tonic servers and clients have the same limit.
pub const MAX_METADATA_BYTES: usize = 16 << 10;
/// Leaves room for the HTTP status and date.
const MAX_RESPONSE_BYTES: usize = MAX_METADATA_BYTES - 256;
/// What stays of a long message. Percent-encoding can triple it.
const KEPT_MESSAGE_BYTES: usize = 2 << 10;

/// The size of `headers` by the rules of HTTP/2, which adds 32 bytes for each.
#[must_use]
pub fn metadata_bytes(headers: &HeaderMap) -> usize {
    let sizes = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + 32);
    sizes.sum()
}

/// Replaces oversized headers or trailers by a status.
pub(crate) fn bound<B>(response: Response<B>) -> Response<Body>
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    if let Some(status) = replacement(response.headers()) {
        return status.into_http();
    }
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut()
                && let Some(status) = replacement(trailers)
            {
                trailers.clear();
                // The message is percent-encoded, so it is always a valid header value.
                let _ = status.add_header(trailers);
            }
            frame
        }))
    })
}

/// An error keeps its code and the start of its message. Anything else has an unknown outcome, because the handler has run.
fn replacement(headers: &HeaderMap) -> Option<Status> {
    let bytes = metadata_bytes(headers);
    if bytes <= MAX_RESPONSE_BYTES {
        return None;
    }
    let cause = format!(
        "the response has {bytes} bytes of metadata, and the limit is {MAX_RESPONSE_BYTES}"
    );
    let error = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok);
    Some(match error {
        Some(error) => {
            let message = error.message();
            let kept = &message[..message.floor_char_boundary(KEPT_MESSAGE_BYTES)];
            Status::new(error.code(), format!("{kept} (shortened: {cause})"))
        }
        None => Status::unknown(cause),
    })
}
