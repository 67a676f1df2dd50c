//! Fake listeners that are not Annulus servers, as a client meets them at a wrong address or on a failing
//! host.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    task::JoinHandle,
};

/// A fake listener, which stops accepting connections when dropped.
#[derive(Debug)]
pub struct StandIn {
    /// The listen address, `127.0.0.1:PORT`.
    pub endpoint: String,
    task: JoinHandle<()>,
}

impl Drop for StandIn {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Starts a listener that accepts connections and reads from them, but never responds.
pub async fn black_hole() -> StandIn {
    answering(b"").await
}

/// Starts an HTTP/1.1 server that answers every connection with an error page.
pub async fn web_server() -> StandIn {
    answering(
        b"HTTP/1.1 400 Bad Request\r\ncontent-length: 9\r\nconnection: close\r\n\r\nbad, sir\n",
    )
    .await
}

/// Starts a listener that answers plaintext with the alert `protocol_version`, as a TLS server does.
pub async fn tls_server() -> StandIn {
    answering(&[0x15, 0x03, 0x01, 0x00, 0x02, 0x02, 0x46]).await
}

async fn answering(answer: &'static [u8]) -> StandIn {
    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a loopback port is free");
    let endpoint = listener.local_addr().expect("it is bound").to_string();
    let task = tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut buffer = [0; 1024];
                while let Ok(1..) = stream.read(&mut buffer).await {
                    if !answer.is_empty() {
                        // Ignore errors: the client may have disconnected already.
                        let _ = stream.write_all(answer).await;
                        return;
                    }
                }
            });
        }
    });
    StandIn { endpoint, task }
}
