//! A minimal gRPC stream reader that counts each message's bytes without assembling the message.
//!
//! tonic's client copies every message into a buffer. With 10,000 watchers on one machine, that copying
//! dominated the measurement, although real watchers each have their own machine.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::{Stream, StreamExt as _, stream};
use http::{HeaderValue, Method, Request, header, uri::PathAndQuery};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost::Message;
use tonic::{Status, body::Body, transport::Channel};
use tower::{Service as _, ServiceExt as _};

/// The size of gRPC's message prefix: a compression flag and a length.
const PREFIX_BYTES: usize = 5;
/// Shorter messages are control messages, such as progress updates, and are ignored.
const MIN_PAYLOAD_BYTES: usize = 1_000;

/// A gRPC call with a streaming response.
pub struct Call {
    path: PathAndQuery,
    /// The encoded request, including its gRPC prefix.
    request: Bytes,
    /// Whether the request stream stays open after the first message.
    stays_open: bool,
}

impl Call {
    pub fn new(path: &'static str, request: &impl Message) -> Self {
        Self {
            path: PathAndQuery::from_static(path),
            request: framed(request),
            stays_open: false,
        }
    }

    /// Keeps the request stream open, for servers that would otherwise end the response stream.
    pub fn staying_open(self) -> Self {
        Self {
            stays_open: true,
            ..self
        }
    }

    /// Makes the call, and yields each message's length once it has fully arrived.
    pub async fn lengths(
        self,
        mut channel: Channel,
    ) -> Result<impl Stream<Item = usize>, tonic::transport::Error> {
        let frames = stream::iter([Ok::<_, Status>(Frame::data(self.request))]);
        let frames = match self.stays_open {
            true => frames.chain(stream::pending()).boxed(),
            false => frames.boxed(),
        };
        let request = Request::builder()
            .method(Method::POST)
            .uri(self.path.as_str())
            .header(
                header::CONTENT_TYPE,
                HeaderValue::from_static("application/grpc"),
            )
            .header(header::TE, HeaderValue::from_static("trailers"))
            .body(Body::new(StreamBody::new(frames)))
            .expect("a request");
        let channel = channel.ready().await?;
        let answer = channel.call(request).await?;
        let refused = answer.headers().get("grpc-status");
        assert!(refused.is_none(), "refused: {:?}", answer.headers());
        let meter = (answer.into_body(), Meter::default());
        Ok(stream::unfold(meter, |(mut body, mut meter)| async move {
            loop {
                if let Some(length) = meter.whole() {
                    return Some((length, (body, meter)));
                }
                let data = body.frame().await?.ok()?.into_data().ok()?;
                meter.take(data);
            }
        })
        .filter(|length| std::future::ready(*length >= MIN_PAYLOAD_BYTES)))
    }
}

/// Encodes a message with its gRPC prefix.
pub fn framed(message: &impl Message) -> Bytes {
    let mut framed = BytesMut::new();
    framed.put_u8(0);
    framed.put_u32(message.encoded_len() as u32);
    message.encode(&mut framed).expect("it grows");
    framed.freeze()
}

/// Finds message boundaries in a gRPC byte stream.
#[derive(Default)]
struct Meter {
    /// Received bytes that have not been consumed yet.
    data: Bytes,
    /// The current message's prefix, which may be incomplete.
    prefix: BytesMut,
    /// How many bytes of the current message have arrived.
    received: usize,
}

impl Meter {
    fn take(&mut self, data: Bytes) {
        self.data = data;
    }

    /// Consumes received bytes, and returns the message's length if it is now complete.
    fn whole(&mut self) -> Option<usize> {
        let missing = (PREFIX_BYTES - self.prefix.len()).min(self.data.len());
        self.prefix.put(self.data.split_to(missing));
        let length = self.prefix.get(1..PREFIX_BYTES)?;
        let length = u32::from_be_bytes(length.try_into().expect("four")) as usize;
        let more = (length - self.received).min(self.data.len());
        self.data.advance(more);
        self.received += more;
        if self.received < length {
            return None;
        }
        self.prefix.clear();
        self.received = 0;
        Some(length)
    }
}
