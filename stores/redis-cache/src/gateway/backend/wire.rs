//! A connection to a Redis server, and its handshake.

use std::io;

use annulus_agent::cache::Clock;
use annulus_security::{rustls::pki_types::ServerName, tokio_rustls::TlsConnector};
use bytes::Bytes;
use redis::{ConnectionAddr, ConnectionInfo, InfoDict};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, lookup_host},
};

use super::link::cause_of_abort;
use crate::{
    gateway::{
        Context,
        budget::{Lease, Limit},
        frames::{Frames, Malformed, Next},
        resp::{self, Protocol},
        tls::Stream,
    },
    plaintext,
    session::Identity,
    tls::RedisTls,
};

/// A larger output buffer is freed after use.
const KEPT_BYTES: usize = 256 << 10;

pub(crate) struct Wire {
    stream: Box<dyn Stream>,
    frames: Frames,
    /// What the next [`Self::flush`] sends.
    pub out: Vec<u8>,
}

/// A server's error for one of the gateway's own commands.
#[derive(Debug, thiserror::Error)]
#[error("{}", without_arguments(.0))]
pub(super) struct ErrorReply(pub Bytes);

/// A server that lacks `AUTH` would quote the password.
fn without_arguments(reply: &[u8]) -> String {
    let mut text = resp::error_text(reply);
    text.truncate(text.find(", with args").unwrap_or(text.len()));
    text
}

fn malformed(Malformed(what): Malformed) -> io::Error {
    io::Error::other(format!("its reply is malformed: {what}"))
}

pub(super) fn replica() -> io::Error {
    io::Error::other("it is a replica, or has changed its role")
}

impl Wire {
    /// Connects, and sends no command. Fails if the password in `info` would cross hosts in plaintext.
    pub(crate) async fn open(
        info: &ConnectionInfo,
        tls: &RedisTls,
        connector: Option<TlsConnector>,
    ) -> io::Result<Self> {
        Ok(Self {
            stream: dial(info, tls, connector).await?,
            frames: Frames::default(),
            out: Vec::new(),
        })
    }

    /// Fails unless the server is a primary that allows transactions.
    pub(super) async fn connect(
        context: &Context,
        info: &ConnectionInfo,
        protocol: Protocol,
    ) -> io::Result<(Self, Identity)> {
        let connector = context
            .connector
            .as_ref()
            .map(|connector| connector.borrow_mut().get());
        let mut wire = Self::open(info, &context.server_tls, connector).await?;
        let settings = info.redis_settings();
        let database = settings.db().to_string();
        let auth = |password| vec!["AUTH", settings.username().unwrap_or("default"), password];
        let setup = [
            settings.password().map(auth),
            (protocol == Protocol::Resp3).then(|| vec!["HELLO", "3"]),
            (settings.db() != 0).then(|| vec!["SELECT", &database]),
            // Without `MULTI`, a batch would run unguarded.
            Some(vec!["MULTI"]),
            Some(vec!["EXEC"]),
            Some(vec!["INFO", "server"]),
            Some(vec!["INFO", "replication"]),
        ];
        let setup = Vec::from_iter(setup.into_iter().flatten());
        setup.iter().for_each(|command| wire.put(command));
        // If the server has already closed the connection, its reply or TLS alert has the reason.
        let sent = wire.flush().await;
        let mut replies = Vec::new();
        for _ in &setup {
            replies.push(wire.success().await?);
        }
        sent?;
        let mut section = || resp::decode::<InfoDict>(&replies.pop()?);
        let (replication, server) = section().zip(section()).ok_or_else(replica)?;
        let field = |name| server.get::<String>(name).unwrap_or_default();
        let identity = Identity::of(field("run_id"), &replication).ok_or_else(replica)?;
        let version = (field("redis_version"), field("valkey_version"));
        if !context.versions.borrow().contains(&version) {
            wire.learn_commands(context).await?;
            context.versions.borrow_mut().insert(version);
        }
        Ok((wire, identity))
    }

    async fn learn_commands(&mut self, context: &Context) -> io::Result<()> {
        self.put(&["COMMAND"]);
        self.flush().await?;
        let reply = self.reply().await?;
        let entries = resp::decode(&reply);
        let entries = entries.ok_or_else(|| io::Error::other(resp::error_text(&reply)))?;
        let mut table = context.table.borrow_mut();
        table.learn(&entries);
        match table.is_empty() {
            true => Err(io::Error::other("the gateway needs Redis 7.0 or later")),
            false => Ok(()),
        }
    }

    /// Measures the server's clock. A server that refuses `TIME` also fails the steps that need it.
    pub(super) async fn read_clock(&mut self, clock: &Clock) -> io::Result<()> {
        for _ in 0..Clock::MAX_READINGS {
            let asked = Clock::now();
            self.put(&["TIME"]);
            self.flush().await?;
            let Some((seconds, micros)) = resp::decode::<(i64, i64)>(&self.reply().await?) else {
                break;
            };
            clock.observe(asked, seconds * 1_000 + micros / 1_000);
            if clock.is_precise() {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn put(&mut self, command: &[&str]) {
        resp::put_strings(&mut self.out, command);
    }

    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        self.stream.write_all(&self.out).await?;
        self.out.clear();
        self.out.shrink_to(KEPT_BYTES);
        self.stream.flush().await
    }

    async fn fill(&mut self) -> io::Result<()> {
        let read = self.stream.read_buf(self.frames.space()).await?;
        self.frames.note_read(read.max(8 << 10));
        match read {
            0 => Err(io::Error::other("it closed the connection")),
            _ => Ok(()),
        }
    }

    pub(super) fn has_input(&self) -> bool {
        !self.frames.buffered().is_empty()
    }

    /// Waits until an idle connection ends.
    pub(super) async fn closed(&mut self) {
        // Unrequested data ends it too.
        drop(self.fill().await);
    }

    /// The reply to one of the gateway's own commands.
    pub(crate) async fn reply(&mut self) -> io::Result<Bytes> {
        loop {
            if let Next::Message(reply) = self.frames.next(|_| Ok(())).map_err(malformed)? {
                return Ok(reply);
            }
            self.fill().await?;
        }
    }

    /// As [`Self::reply`], but fails with an [`ErrorReply`] if the command has failed.
    pub(crate) async fn success(&mut self) -> io::Result<Bytes> {
        let reply = self.reply().await?;
        match resp::error_code(&reply) {
            b"" => Ok(reply),
            b"EXECABORT" => Err(io::Error::other(ErrorReply(cause_of_abort(reply)))),
            _ => Err(io::Error::other(ErrorReply(reply))),
        }
    }

    /// The reply to a client's command, unless `lease` cannot pay for it.
    pub(super) async fn paid_reply(
        &mut self,
        lease: &mut Lease,
    ) -> io::Result<Result<Bytes, Limit>> {
        let base = lease.bytes();
        loop {
            match (self.frames.next(|size| lease.fit(base, size))).map_err(malformed)? {
                Next::Message(reply) => return Ok(Ok(reply)),
                Next::Refused(limit) => {
                    lease.set(base);
                    return Ok(Err(limit));
                }
                Next::Pending => self.fill().await?,
            }
        }
    }

    /// Begins the reply to `EXEC`: the number of replies that follow, or else the whole reply.
    pub(super) async fn executed(&mut self) -> io::Result<Result<usize, Bytes>> {
        loop {
            match self.frames.buffered() {
                [b'*', b'0'..=b'9', ..] => {
                    if let Some(count) = self.frames.enter_array().map_err(malformed)? {
                        return Ok(Ok(count));
                    }
                }
                [_, _, ..] => return self.reply().await.map(Err),
                _ => {}
            }
            self.fill().await?;
        }
    }
}

async fn dial(
    info: &ConnectionInfo,
    tls: &RedisTls,
    connector: Option<TlsConnector>,
) -> io::Result<Box<dyn Stream>> {
    let (ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. }) = info.addr()
    else {
        return Err(io::Error::other("the gateway needs a TCP address"));
    };
    let stream = match plaintext::confined(info, tls) {
        Some(place) => {
            let own = plaintext::own_addresses(lookup_host(place).await?);
            TcpStream::connect(&own.map_err(io::Error::other)?[..]).await?
        }
        None => TcpStream::connect((host.as_str(), *port)).await?,
    };
    stream.set_nodelay(true)?;
    let Some(connector) = connector else {
        return Ok(Box::new(stream));
    };
    let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
    Ok(Box::new(connector.connect(name, stream).await?))
}
