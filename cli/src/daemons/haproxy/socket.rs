//! HAProxy's admin socket. Each command has its own connection.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns HAProxy's trimmed reply, which may be a rejection. Messages start with a prefix such as
/// `[info]: ` if the socket has `severity-output`.
pub(super) async fn send(socket: &str, command: &str) -> Result<String, String> {
    tokio::time::timeout(TIMEOUT, exchange(socket, command))
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
        .map_err(|error| format!("cannot reach HAProxy at {socket}: {error}"))
}

/// Quotes first lines only, because a command can have a payload and a reply can list every command.
pub(super) fn rejected(command: &str, reply: &str) -> String {
    let [command, reply] = [command, reply].map(|text| text.lines().next().unwrap_or_default());
    format!("HAProxy did not apply {command:?}: it replied {reply:?}")
}

/// Room for the listing of the largest map.
const MAX_REPLY_BYTES: u64 = 512 << 20;

async fn exchange(socket: &str, command: &str) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(format!("{command}\n").as_bytes()).await?;
    let mut reply = Vec::new();
    // HAProxy sends at least a newline on success, so an empty reply is a failure.
    match stream
        .take(MAX_REPLY_BYTES + 1)
        .read_to_end(&mut reply)
        .await? as u64
    {
        0 => return Err(io::ErrorKind::UnexpectedEof.into()),
        1..=MAX_REPLY_BYTES => {}
        _ => return Err(io::Error::other("the reply exceeds 512 MiB")),
    }
    Ok(String::from_utf8_lossy(&reply).trim().to_owned())
}
