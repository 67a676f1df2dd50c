//! `annulus ui`: a read-only web dashboard on loopback.
//!
//! `http` admits a request and `query` parses it. `cache` answers it, and refreshes the answer from
//! `source`, which calls the admin API.

mod assets;
mod cache;
mod history;
mod http;
mod layout;
mod progress;
mod query;
mod source;

use std::{
    io::{self, Write},
    net::{Ipv4Addr, SocketAddr},
};

use clap::Args;
use serde::Serialize;
use tokio::{net::TcpListener, task::JoinHandle};

use self::source::Source;
use crate::{
    commands::check,
    daemons::closing::Closing,
    exit::{Failure, Result},
    input::Global,
    output::render::{self, Render},
};

/// `annulus ui`.
#[derive(Debug, Args)]
pub struct UiArgs {
    /// Loopback address to listen on; port 0 picks a free port
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7080", value_parser = parse_listen)]
    listen: SocketAddr,
    #[command(flatten)]
    checks: check::Options,
    /// Exit when standard input closes
    #[arg(long, hide = true)]
    until_stdin_closes: bool,
}

fn parse_listen(text: &str) -> Result<SocketAddr, &'static str> {
    let address: Option<SocketAddr> = match text.strip_prefix("localhost:") {
        Some(port) => port
            .parse()
            .ok()
            .map(|port| (Ipv4Addr::LOCALHOST, port).into()),
        None => text.parse().ok(),
    };
    match address {
        Some(address) if address.ip().is_loopback() => Ok(address),
        Some(_) => Err(
            "the dashboard uses your credentials, so it listens only on loopback; \
             for remote access, forward the port with SSH",
        ),
        None => Err("expected a loopback address and a port, such as 127.0.0.1:7080"),
    }
}

/// Runs `annulus ui`.
pub async fn run(global: &Global, args: &UiArgs) -> Result {
    let mut closing = Closing::listen()?;
    let dashboard = Dashboard::start(global, args.listen, args.checks.clone()).await?;
    render::print(global.output, &dashboard)?;
    let endpoints = global.endpoints.join(",");
    tracing::info!(endpoints, "serving the dashboard until Ctrl-C");
    closing.wait(args.until_stdin_closes).await;
    Ok(())
}

/// A running dashboard. Dropping it closes the listener.
#[derive(Serialize)]
pub struct Dashboard {
    /// The page's address, including the access token.
    pub url: String,
    #[serde(skip)]
    server: JoinHandle<io::Result<()>>,
}

impl Dashboard {
    /// Starts serving. The cluster need not be reachable.
    pub async fn start(
        global: &Global,
        listen: SocketAddr,
        checks: check::Options,
    ) -> Result<Self> {
        let source = Source::new(global, checks)?;
        let listener = TcpListener::bind(listen).await.map_err(|error| {
            Failure::usage(
                format!("cannot listen on {listen}: {error}"),
                "pick a free port with `annulus ui --listen 127.0.0.1:0`",
            )
        })?;
        // Require a random token, because every user of this machine can connect to loopback.
        let token = hex::encode(rand::random::<[u8; 16]>());
        let url = format!("http://{}/{token}/", listener.local_addr()?);
        let server = tokio::spawn(axum::serve(listener, http::router(token, source)).into_future());
        Ok(Self { url, server })
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl Render for Dashboard {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{}", self.url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_are_accepted() {
        for text in ["127.0.0.1:0", "localhost:7080", "[::1]:7080"] {
            assert!(parse_listen(text).is_ok(), "{text}");
        }
        for text in [
            "0.0.0.0:1",
            "[::]:1",
            "192.0.2.1:1",
            "host:1",
            "localhost:",
            "7080",
        ] {
            assert!(parse_listen(text).is_err(), "{text}");
        }
    }
}
