//! Tests whether a Redis server answers, without a password or a certificate.

use std::{io, time::Duration};

use annulus_ring::Endpoint;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

const TIMEOUT: Duration = Duration::from_secs(2);
/// A TLS record with a handshake message of an unknown type. A TLS server answers it with an alert, whereas it may
/// just close the connection after plaintext.
const INVALID_HANDSHAKE: &[u8] = &[22, 3, 1, 0, 4, 255, 0, 0, 0];
const TLS_ALERT: u8 = 21;

/// An error counts as an answer. An accepted connection does not, because the kernel accepts those of a frozen
/// process, and a proxy those of a dead one.
pub(super) async fn answers(server: &Endpoint) -> bool {
    let ask = async {
        matches!(first_byte(server, b"PING\r\n").await, Ok(b'+' | b'-'))
            || matches!(first_byte(server, INVALID_HANDSHAKE).await, Ok(TLS_ALERT))
    };
    timeout(TIMEOUT, ask).await.unwrap_or(false)
}

async fn first_byte(server: &Endpoint, request: &[u8]) -> io::Result<u8> {
    let mut stream = TcpStream::connect(server.as_str()).await?;
    stream.write_all(request).await?;
    stream.read_u8().await
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn only_a_redis_reply_or_a_tls_alert_is_an_answer() {
        for (to_ping, to_handshake, expected) in [
            ("+PONG", "", true),
            ("-NOAUTH", "", true),
            ("", "\x15", true),
            ("", "", false),
            ("HTTP/1.1 400", "HTTP/1.1 400", false),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = Endpoint::new(listener.local_addr().unwrap().to_string()).unwrap();
            let server = tokio::spawn(async move {
                for (length, reply) in [(6, to_ping), (INVALID_HANDSHAKE.len(), to_handshake)] {
                    let (mut stream, _) = listener.accept().await.unwrap();
                    stream.read_exact(&mut vec![0; length]).await.unwrap();
                    stream.write_all(reply.as_bytes()).await.unwrap();
                }
            });
            assert_eq!(answers(&address).await, expected, "{to_ping}");
            server.abort();
        }
    }
}
