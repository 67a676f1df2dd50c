//! One reader of a gRPC stream, as cheap as it can be: it counts its messages' bytes as they come off the
//! connection, and puts nothing together.
//!
//! tonic's client copies each message into a buffer of its own. With ten thousand of them on one machine that
//! was most of a push, where every watcher has a machine for it elsewhere.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::{Stream, StreamExt as _, stream};
use http::{HeaderValue, Method, Request, header, uri::PathAndQuery};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost::Message;
use tonic::{Status, body::Body, transport::Channel};
use tower::{Service as _, ServiceExt as _};

/// gRPC's prefix of a message: whether it is compressed, and its length.
const PREFIX_BYTES: usize = 5;
/// What is shorter says something about the stream itself.
const LEAST_BYTES: usize = 1_000;

/// A call that answers with a stream.
pub struct Call {
    path: PathAndQuery,
    /// With its prefix.
    request: Bytes,
    /// Whether the caller may have more to say, for ever.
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

    /// For servers that end the stream when the caller has no more to say.
    pub fn staying_open(self) -> Self {
        Self {
            stays_open: true,
            ..self
        }
    }

    /// The bytes of each message, when it is whole. Ends with the connection.
    pub async fn lengths(
        self,
        mut channel: Channel,
    ) -> Result<impl Stream<Item = usize>, tonic::transport::Error> {
        let said = stream::iter([Ok::<_, Status>(Frame::data(self.request))]);
        let said = match self.stays_open {
            true => said.chain(stream::pending()).boxed(),
            false => said.boxed(),
        };
        let request = Request::builder()
            .method(Method::POST)
            .uri(self.path.as_str())
            .header(
                header::CONTENT_TYPE,
                HeaderValue::from_static("application/grpc"),
            )
            .header(header::TE, HeaderValue::from_static("trailers"))
            .body(Body::new(StreamBody::new(said)))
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
        .filter(|length| std::future::ready(*length >= LEAST_BYTES)))
    }
}

/// With gRPC's prefix.
pub fn framed(message: &impl Message) -> Bytes {
    let mut framed = BytesMut::new();
    framed.put_u8(0);
    framed.put_u32(message.encoded_len() as u32);
    message.encode(&mut framed).expect("it grows");
    framed.freeze()
}

/// Finds where messages end.
#[derive(Default)]
struct Meter {
    /// Came, and belongs to no message yet.
    data: Bytes,
    /// A prefix that is not whole, or whole in front of the message that comes.
    prefix: BytesMut,
    /// Of this message, so far.
    come: usize,
}

impl Meter {
    fn take(&mut self, data: Bytes) {
        self.data = data;
    }

    /// The length of a message that has come to its end.
    fn whole(&mut self) -> Option<usize> {
        let missing = (PREFIX_BYTES - self.prefix.len()).min(self.data.len());
        self.prefix.put(self.data.split_to(missing));
        let length = self.prefix.get(1..PREFIX_BYTES)?;
        let length = u32::from_be_bytes(length.try_into().expect("four")) as usize;
        let more = (length - self.come).min(self.data.len());
        self.data.advance(more);
        self.come += more;
        if self.come < length {
            return None;
        }
        self.prefix.clear();
        self.come = 0;
        Some(length)
    }
}
