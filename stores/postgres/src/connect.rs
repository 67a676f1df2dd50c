//! Opens sessions that behave the same on every server.

use std::{
    io,
    ops::{Deref, DerefMut},
    path::Path,
    sync::OnceLock,
    time::Duration,
};

use futures::{StreamExt as _, stream};
use tokio::task::JoinHandle;
use tokio_postgres::{Client, config::SslMode, error::SqlState};
use tokio_rustls::rustls;

use crate::{
    Config, Error, TablesFile, TlsMode,
    catalog_cache::Answers,
    error::{At as _, describe},
    prepared::Statements,
    repair::EVERY_SLOT,
};

/// Covers the login too: a frozen server still accepts TCP connections.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_RETRIES: u32 = 3;
const MIN_MAJOR_VERSION: i32 = 15;
const MAX_PASSWORD_BYTES: usize = 64 * 1024;
const POOLER_ADVICE: &str =
    "it looks like a connection pooler: use the address of the PostgreSQL server itself";

/// Sent at login, where they override the defaults of the server, the database and the role.
const SETTINGS: &[&str] = &[
    // A pooler rejects or drops this marker.
    "annulus.direct=on",
    // Each value has one text form, which reads back exactly.
    "TimeZone=UTC",
    "DateStyle=ISO,YMD",
    "IntervalStyle=postgres",
    "extra_float_digits=3",
    "bytea_output=hex",
    "lc_monetary=C",
    "xmloption=content",
    "xmlbinary=base64",
    "array_nulls=on",
    // Statements and catalog definitions have one meaning.
    "search_path=pg_catalog,pg_temp",
    "standard_conforming_strings=on",
    "quote_all_identifiers=off",
    "transform_null_equals=off",
    // A policy must raise an error. Otherwise a copy and its digest would skip the same rows.
    "row_security=off",
    r"default_transaction_isolation=read\ committed",
    "default_transaction_read_only=off",
    "default_transaction_deferrable=off",
    // A throttled copy outlasts limits that are meant for the application.
    "statement_timeout=0",
    "lock_timeout=0",
    "idle_in_transaction_session_timeout=0",
    "idle_session_timeout=0",
    // Compiling a query can take longer than a whole fence.
    "jit=off",
    // The server releases the locks of a mover that has gone, even in the middle of a query.
    "client_connection_check_interval=250",
    "tcp_keepalives_idle=10",
    "tcp_keepalives_interval=10",
    "tcp_keepalives_count=3",
];

/// Inspects the server and applies the settings that depend on it. `remote_apply` is stronger than `on`,
/// and `transaction_timeout` exists from PostgreSQL 17.
const FIRST_QUERY: &str = "
    SELECT current_setting('annulus.direct', true) IS NOT NULL,
           current_setting('server_version_num')::int / 10000,
           pg_is_in_recovery(),
           set_config('synchronous_commit',
                      CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END,
                      current_setting('annulus.direct', true) IS NULL),
           CASE WHEN current_setting('transaction_timeout', true) <> '0' AND current_setting('annulus.direct', true) = 'on'
                THEN set_config('transaction_timeout', '0', false) END";

/// A session on one member. Dropping it closes the socket, which stops its query and rolls back.
#[derive(Debug)]
pub struct Connection {
    client: Client,
    address: String,
    driver: JoinHandle<()>,
    pub(crate) answers: OnceLock<Answers>,
    pub(crate) statements: Statements,
}

impl Connection {
    /// The server, as `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Refuses a server that cannot be a member, and completes the session's settings.
    pub(crate) async fn start_session(&self) -> Result<(), Error> {
        let rows = self.query_typed(FIRST_QUERY, &[]).await.at(&self.address)?;
        let reason = match rows
            .first()
            .map(|row| -> (bool, i32, bool) { (row.get(0), row.get(1), row.get(2)) })
        {
            None | Some((false, ..)) => POOLER_ADVICE.to_owned(),
            Some((_, version, _)) if version < MIN_MAJOR_VERSION => {
                format!("it runs PostgreSQL {version}, expected {MIN_MAJOR_VERSION} or newer")
            }
            Some((.., true)) => "it is a standby: use the address of the primary".to_owned(),
            Some(_) => return Ok(()),
        };
        Err(failure(&self.address, reason))
    }
}

impl Deref for Connection {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl DerefMut for Connection {
    fn deref_mut(&mut self) -> &mut Client {
        &mut self.client
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // The driver would otherwise wait for the running query.
        self.driver.abort();
    }
}

/// Logs in to the server at `address`, which is `HOST:PORT`.
///
/// # Errors
/// [`Error::Connect`] if the login fails or takes 10 seconds, and for a pooler, a standby or a server older
/// than PostgreSQL 15. [`Error::File`] for an unusable password or TLS file. [`Error::Refused`] if a password would go
/// to another host under the default TLS mode.
pub async fn connect(config: &Config, address: &str) -> Result<Connection, Error> {
    TablesFile::from(config.clone()).connect(address).await
}

impl TablesFile {
    /// Like [`connect`], for a whole tables file.
    ///
    /// # Errors
    /// As for [`connect`].
    pub async fn connect(&self, address: &str) -> Result<Connection, Error> {
        tokio::time::timeout(CONNECT_TIMEOUT, Box::pin(open(self, address)))
            .await
            .map_err(|_| failure(address, format!("no response within {CONNECT_TIMEOUT:?}")))?
    }
}

async fn open(config: &TablesFile, address: &str) -> Result<Connection, Error> {
    let mut login = login(config, address).await?;
    let connector = config.tls.connector(config.verifies_host)?;
    let (client, mut socket) = match login.connect(connector.clone()).await {
        Ok(connected) => connected,
        Err(error) if config.tls.mode == TlsMode::Prefer && may_be_due_to_tls(&error) => {
            let first = explain(&error, &login);
            let plain = login.ssl_mode(SslMode::Disable).connect(connector).await;
            plain.map_err(|error| match explain(&error, &login) {
                second if second == first => failure(address, first),
                second => failure(address, format!("{first}. Without TLS: {second}")),
            })?
        }
        Err(error) => return Err(failure(address, explain(&error, &login))),
    };
    let server = address.to_owned();
    let driver = tokio::spawn(async move {
        // Awaiting the socket itself would log each of the server's notices.
        let mut messages = stream::poll_fn(move |context| socket.poll_message(context));
        while let Some(message) = messages.next().await {
            if let Err(error) = message {
                tracing::warn!(%server, error = %describe(&error), "lost a connection to PostgreSQL");
                break;
            }
        }
    });
    let connection = Connection {
        client,
        address: address.to_owned(),
        driver,
        answers: OnceLock::new(),
        statements: Statements::default(),
    };
    connection.start_session().await?;
    if config.is_for_tests {
        // The owner may lack BYPASSRLS.
        let see_all = format!(
            "SET row_security = on; SELECT set_config('annulus.entered', {EVERY_SLOT}, false)"
        );
        connection.batch_execute(&see_all).await.at(address)?;
    }
    Ok(connection)
}

/// Whether the handshake failed, or the server's rules may accept only a plain connection.
fn may_be_due_to_tls(error: &tokio_postgres::Error) -> bool {
    let is_closed = io_error(error).is_some_and(|cause| {
        matches!(
            cause.kind(),
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
        )
    });
    is_closed
        || is_tls_error(error)
        || error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
}

fn io_error(error: &tokio_postgres::Error) -> Option<&io::Error> {
    std::error::Error::source(error)?.downcast_ref()
}

fn is_tls_error(error: &tokio_postgres::Error) -> bool {
    let cause = io_error(error).and_then(io::Error::get_ref);
    cause.is_some_and(|cause| cause.is::<rustls::Error>())
}

async fn login(config: &TablesFile, address: &str) -> Result<tokio_postgres::Config, Error> {
    let (host, port) = split_address(address)?;
    let mut login = tokio_postgres::Config::new();
    login
        .host(host)
        .port(port)
        .dbname(&config.database)
        .user(&config.user)
        .application_name("annulus")
        .options(format!("-c {}", SETTINGS.join(" -c ")))
        .ssl_mode(config.tls.ssl_mode())
        .keepalives_idle(KEEPALIVE_INTERVAL)
        .keepalives_interval(KEEPALIVE_INTERVAL)
        .keepalives_retries(KEEPALIVE_RETRIES);
    if let Some(password) = password(config)? {
        // The driver needs one host for each IP address.
        for (index, ip) in config
            .check_password_route(address)
            .await?
            .into_iter()
            .enumerate()
        {
            if index > 0 {
                login.host(host);
            }
            login.hostaddr(ip);
        }
        login.password(password);
    }
    Ok(login)
}

pub(crate) fn split_address(address: &str) -> Result<(&str, u16), Error> {
    if address.contains(['@', '=', '/']) {
        // It may hold a password, so the message omits it.
        return Err(failure("a connection string or path", "expected HOST:PORT"));
    }
    address
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse::<u16>().ok()?)))
        .filter(|(host, port)| !host.is_empty() && *port != 0)
        .ok_or_else(|| failure(address, "expected HOST:PORT"))
}

pub(crate) fn password(config: &Config) -> Result<Option<String>, Error> {
    match &config.password_file {
        Some(path) => secret(path, "the password").map(Some),
        None => Ok(std::env::var("PGPASSWORD").ok()),
    }
}

/// Reads a file of one line. `what` is what it should hold.
pub(crate) fn secret(path: &Path, what: &str) -> Result<String, Error> {
    let text = std::fs::File::open(path)
        .and_then(|file| annulus_util::read_text(file, MAX_PASSWORD_BYTES))
        .map_err(|error| Error::file(path, error))?;
    let password = text.trim_end_matches('\n');
    if password.is_empty() || password.contains('\n') {
        return Err(Error::file(path, format!("expected one line with {what}")));
    }
    Ok(password.to_owned())
}

/// Describes a failed login, with the next step where there is a likely one.
fn explain(error: &tokio_postgres::Error, login: &tokio_postgres::Config) -> String {
    let text = describe(error);
    let cause = std::error::Error::source(error);
    let is_network = cause.is_none_or(|cause| cause.is::<io::Error>());
    match error.code() {
        Some(code) if *code == SqlState::PROTOCOL_VIOLATION => format!("{text}; {POOLER_ADVICE}"),
        Some(code) if *code == SqlState::UNDEFINED_OBJECT => {
            format!("{text}; expected PostgreSQL {MIN_MAJOR_VERSION} or newer")
        }
        None if is_tls_error(error) => format!(
            "{text}; check [tls], and that the server has TLS 1.2 or newer and an X.509 v3 certificate"
        ),
        None if !is_network && login.get_password().is_none() => {
            format!("{text}; if the server needs a password, set `password_file` or PGPASSWORD")
        }
        _ => text,
    }
}

fn failure(address: &str, reason: impl Into<String>) -> Error {
    Error::Connect {
        address: address.to_owned(),
        reason: reason.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_needs_a_host_and_a_port() {
        assert_eq!(split_address("db:6000").unwrap(), ("db", 6000));
        assert_eq!(split_address("[::1]:6000").unwrap(), ("::1", 6000));
        for address in [
            "db",
            ":1",
            "db:0",
            "db:65536",
            "/run:1",
            "postgres://u:secret@db:1",
            "password=secret",
        ] {
            let error = split_address(address).unwrap_err().to_string();
            assert!(
                error.contains("HOST:PORT") && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
