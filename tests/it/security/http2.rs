//! HTTP/2 frames (RFC 9113) written directly, because client libraries stay within a server's limits.

use annulus_security::TlsFiles;
use annulus_tests::cluster::STARTUP_TIMEOUT;
use futures::{Stream, StreamExt as _};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};

use super::wire;

const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
pub const GOAWAY: u8 = 7;
pub const CONTINUATION: u8 = 9;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

pub const REFUSED_STREAM: [u8; 4] = [0, 0, 0, 7];
pub const CANCEL: [u8; 4] = [0, 0, 0, 8];
pub const ENHANCE_YOUR_CALM: [u8; 4] = [0, 0, 0, 11];

#[derive(Debug)]
pub struct Frame {
    pub kind: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// An HPACK literal. Both strings must be shorter than 127 bytes.
pub fn header(name: &str, value: &str) -> Vec<u8> {
    [
        &[0, name.len() as u8],
        name.as_bytes(),
        &[value.len() as u8],
        value.as_bytes(),
    ]
    .concat()
}

pub fn headers(stream: u32, path: &str) -> Vec<u8> {
    let block = [
        header(":method", "POST"),
        header(":scheme", "https"),
        header(":authority", "localhost"),
        header(":path", path),
        header("content-type", "application/grpc"),
    ];
    frame(HEADERS, END_HEADERS, stream, &block.concat())
}

pub fn request(stream: u32, path: &str, message: &[u8]) -> Vec<u8> {
    [
        headers(stream, path),
        frame(DATA, END_STREAM, stream, &wire::framed(message)),
    ]
    .concat()
}

/// Sends `output` on a new connection, and returns the server's frames up to the one for which
/// `is_last` holds, or until the server closes the connection.
pub async fn exchange(
    files: &TlsFiles,
    endpoint: &str,
    output: impl Stream<Item = Vec<u8>>,
    mut is_last: impl FnMut(&Frame) -> bool,
) -> Vec<Frame> {
    let mut connection = wire::connect(files, endpoint).await.expect("a handshake");
    let preface = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(SETTINGS, 0, 0, &[]),
    ];
    connection
        .write_all(&preface.concat())
        .await
        .expect("an open connection");
    let (mut reader, mut writer) = tokio::io::split(connection);
    let write = async {
        let mut output = std::pin::pin!(output);
        while let Some(bytes) = output.next().await
            && writer.write_all(&bytes).await.is_ok()
            && writer.flush().await.is_ok()
        {}
        std::future::pending().await
    };
    let mut next = async || {
        let length_and_kind = reader.read_u32().await.ok()?;
        let _flags = reader.read_u8().await.ok()?;
        let stream = reader.read_u32().await.ok()?;
        let mut payload = vec![0; length_and_kind as usize >> 8];
        reader.read_exact(&mut payload).await.ok()?;
        Some(Frame {
            kind: length_and_kind as u8,
            stream,
            payload,
        })
    };
    let read = async {
        let mut frames = Vec::new();
        while !frames.last().is_some_and(&mut is_last)
            && let Some(frame) = next().await
        {
            frames.push(frame);
        }
        frames
    };
    tokio::select! {
        frames = timeout(STARTUP_TIMEOUT, read) => frames.expect("the server answers or closes the connection"),
        never = write => never,
    }
}
