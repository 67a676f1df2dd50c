//! An HTTP/1.1 client that sends exactly what a test gives it.

use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::servers::within;

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    /// `Null` unless the body is JSON.
    pub body: Value,
}

impl Reply {
    /// The stable name of an error, or an empty string.
    pub fn reason(&self) -> &str {
        let reason = &self.body["details"][0]["debug"]["reason"];
        reason.as_str().unwrap_or_default()
    }

    pub fn message(&self) -> &str {
        self.body["message"].as_str().unwrap_or_default()
    }

    #[track_caller]
    pub fn ok(self) -> Value {
        assert_eq!(self.status, 200, "{}", self.body);
        self.body
    }
}

/// A JSON call. Each of `headers` is a line that replaces the usual one with its name.
pub fn post(path: &str, headers: &[&str], body: &[u8]) -> Vec<u8> {
    let length = format!("content-length: {}", body.len());
    let usual = [
        "host: localhost",
        "content-type: application/json",
        "connection: close",
        &length,
    ];
    let is_kept = |line: &&str| {
        let name = line.split_inclusive(':').next().unwrap();
        !headers.iter().any(|header| header.starts_with(name))
    };
    let lines: Vec<_> = usual
        .into_iter()
        .filter(is_kept)
        .chain(headers.iter().copied())
        .collect();
    let head = format!("POST {path} HTTP/1.1\r\n{}\r\n\r\n", lines.join("\r\n"));
    [head.as_bytes(), body].concat()
}

/// Sends `request`, and reads until the server closes the connection. The status is 0 if there is no response.
pub async fn exchange(mut io: impl AsyncRead + AsyncWrite + Unpin, request: &[u8]) -> Reply {
    // A server may respond and close before it has read everything.
    let _ = io.write_all(request).await;
    let _ = io.flush().await;
    let mut response = Vec::new();
    let _ = within("the end of the response", io.read_to_end(&mut response)).await;
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    Reply {
        status: head
            .split(' ')
            .nth(1)
            .map_or(0, |code| code.parse().unwrap()),
        body: serde_json::from_str(body).unwrap_or_default(),
    }
}
