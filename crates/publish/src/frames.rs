//! Watch events in gRPC wire format, encoded once and shared by every stream that sends them.

use std::io::Write as _;

use annulus_proto::v1::{WatchEvent, watch_event::Event};
use annulus_ring::RingName;
use bytes::{BufMut as _, Bytes, BytesMut};
use flate2::{Compression, write::GzEncoder};
use prost::Message as _;
use tokio::sync::OnceCell;

use crate::Source;

/// The gRPC message prefix: a compression flag and a 32-bit length.
const PREFIX_BYTES: usize = 5;
/// Shorter messages are not compressed, because they already fit in a packet or two.
const MIN_COMPRESSED_BYTES: usize = 2_048;

/// One encoded event with its gRPC prefix. Streams share the bytes instead of copying them.
#[derive(Debug)]
pub(crate) struct Frame {
    plain: Bytes,
    /// The gzip-compressed frame, or the plain one if compression saves little.
    compressed: OnceCell<Bytes>,
}

impl Frame {
    /// Encodes the event, which copies its bytes once.
    pub(crate) fn new(ring: &RingName, event: Event) -> Self {
        let event = WatchEvent {
            ring: ring.to_string(),
            event: Some(event),
        };
        let mut plain = BytesMut::with_capacity(PREFIX_BYTES + event.encoded_len());
        put_prefix(&mut plain, false, event.encoded_len());
        event.encode(&mut plain).expect("the buffer has its length");
        Self {
            plain: plain.freeze(),
            compressed: OnceCell::new(),
        }
    }

    /// The uncompressed frame.
    pub(crate) fn plain(&self) -> Bytes {
        self.plain.clone()
    }

    /// Decodes the event again, without copying its bytes.
    pub(crate) fn event(&self) -> Option<Event> {
        let message = WatchEvent::decode(self.plain.slice(PREFIX_BYTES..));
        message.ok()?.event
    }

    /// The bytes to send, compressed if the reader accepts gzip. The first caller compresses them on a
    /// blocking thread, and other callers wait for the result.
    pub(crate) async fn bytes<S: Source>(&self, accepts_gzip: bool) -> Bytes {
        if !accepts_gzip || self.plain.len() < MIN_COMPRESSED_BYTES {
            return self.plain.clone();
        }
        let make = || async {
            let plain = self.plain.clone();
            let compressed = S::blocking(move || compress(&plain)).await;
            compressed
                .ok()
                .flatten()
                .unwrap_or_else(|| self.plain.clone())
        };
        self.compressed.get_or_init(make).await.clone()
    }
}

fn put_prefix(buffer: &mut impl bytes::BufMut, compressed: bool, len: usize) {
    buffer.put_u8(compressed.into());
    buffer.put_u32(u32::try_from(len).expect("a message has at most 64 MiB"));
}

/// Compresses a frame with gzip. `None` if that saves less than 10%.
fn compress(plain: &Bytes) -> Option<Bytes> {
    let message = &plain[PREFIX_BYTES..];
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(message).ok()?;
    let compressed = encoder.finish().ok()?;
    if compressed.len() > message.len() / 10 * 9 {
        return None;
    }
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + compressed.len());
    put_prefix(&mut frame, true, compressed.len());
    frame.put_slice(&compressed);
    Some(frame.freeze())
}
