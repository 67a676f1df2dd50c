//! Connections that send only what twemproxy understands, and whose errors name the peer.

use std::{cell::Cell, fmt::Display, io, time::Duration};

use annulus_security::tokio_rustls::TlsConnector;
use bytes::Bytes;
use redis::{FromRedisValue, InfoDict};
use tokio::time::timeout;

use super::{ImportError, Result};
use crate::{
    RedisTls,
    gateway::{backend::wire::Wire, resp, tls},
    server::Server,
};

/// A server, a proxy or a gateway.
pub(super) struct Endpoint {
    role: &'static str,
    server: Server,
    tls: RedisTls,
    connector: Option<TlsConnector>,
    timeout: Duration,
    /// For the target, once it is claimed: the import's ID.
    import: Cell<Option<u64>>,
}

impl Endpoint {
    pub(super) fn new(
        role: &'static str,
        address: &str,
        files: &RedisTls,
        timeout: Duration,
    ) -> Result<Self> {
        let invalid = |error: &dyn Display| ImportError::Invalid(format!("{role}: {error}"));
        let server = Server::new(address, &RedisTls::default()).map_err(|error| invalid(&error))?;
        if server.host_and_port().is_none() {
            return Err(invalid(&"expected a TCP address"));
        }
        let connector = server.uses_tls().then(|| tls::connector(files));
        Ok(Self {
            role,
            server,
            tls: files.clone(),
            connector: connector.transpose().map_err(|error| invalid(&error))?,
            timeout,
            import: Cell::new(None),
        })
    }

    pub(super) fn error(&self, reason: impl Display) -> ImportError {
        ImportError::Unavailable(format!("{} {}: {reason}", self.role, self.server.url()))
    }

    /// The error for a reply that the caller cannot use. It quotes no value.
    pub(super) fn unexpected(&self, reply: &[u8]) -> ImportError {
        match resp::is_error(reply) {
            true => self.error(resp::error_text(reply)),
            false => self.error("its reply has an unexpected form"),
        }
    }

    async fn limit<T>(&self, call: impl Future<Output = io::Result<T>>) -> Result<T> {
        match timeout(self.timeout, call).await {
            Ok(result) => result.map_err(|error| self.error(error)),
            Err(_) => Err(self.error("it did not answer in time")),
        }
    }

    /// The reply to `INFO`, or `None` from a working peer that lacks the command, as twemproxy does.
    pub(super) async fn info(&self) -> Result<Option<InfoDict>> {
        let mut connection = self.connect().await?;
        connection.call::<()>(&["PING"]).await?;
        Ok(connection.call(&["INFO"]).await.ok())
    }

    pub(super) async fn connect(&self) -> Result<Connection<'_>> {
        let info = self.server.info();
        let wire = self
            .limit(Wire::open(info, &self.tls, self.connector.clone()))
            .await?;
        let mut connection = Connection {
            peer: self,
            wire,
            database: 0,
        };
        let settings = info.redis_settings();
        match (settings.username(), settings.password()) {
            // twemproxy closes the connection if it gets a user name.
            (None | Some("default"), Some(password)) => {
                connection.call(&["AUTH", password]).await?
            }
            (Some(user), Some(password)) => connection.call(&["AUTH", user, password]).await?,
            (_, None) => (),
        }
        connection.select(settings.db()).await?;
        if let Some(id) = self.import.get() {
            let id = id.to_string();
            connection.call::<()>(&["ANNULUS.IMPORT", &id]).await?;
        }
        Ok(connection)
    }

    /// Makes each server of the target refuse later connections' writes once another client has written to it.
    pub(super) async fn claim(&self) -> Result {
        let (mut connection, id) = (self.connect().await?, fastrand::u64(..));
        self.import.set(Some(id));
        connection.call(&["ANNULUS.CLAIM", &id.to_string()]).await
    }
}

/// Must be dropped after an error, because replies may be outstanding.
pub(super) struct Connection<'a> {
    pub peer: &'a Endpoint,
    pub wire: Wire,
    database: i64,
}

impl Connection<'_> {
    pub(super) fn put(&mut self, command: &[&[u8]]) {
        resp::put_strings(&mut self.wire.out, command);
    }

    pub(super) async fn flush(&mut self) -> Result {
        self.peer.limit(self.wire.flush()).await
    }

    /// The next reply, which may be an error.
    pub(super) async fn reply(&mut self) -> Result<Bytes> {
        self.peer.limit(self.wire.reply()).await
    }

    /// The next reply, which must be a `T`.
    pub(super) async fn read<T: FromRedisValue>(&mut self) -> Result<T> {
        let reply = self.reply().await?;
        resp::decode(&reply).ok_or_else(|| self.peer.unexpected(&reply))
    }

    /// Runs a command that must succeed.
    pub(super) async fn call<T: FromRedisValue>(&mut self, command: &[&str]) -> Result<T> {
        resp::put_strings(&mut self.wire.out, command);
        self.flush().await?;
        let failed = |error| io::Error::other(format!("{} failed: {error}", command[0]));
        let reply = async { self.wire.success().await.map_err(failed) };
        let reply = self.peer.limit(reply).await?;
        resp::decode(&reply).ok_or_else(|| self.peer.unexpected(&reply))
    }

    pub(super) async fn select(&mut self, database: i64) -> Result {
        if std::mem::replace(&mut self.database, database) == database {
            return Ok(());
        }
        self.call(&["SELECT", &database.to_string()]).await
    }
}
