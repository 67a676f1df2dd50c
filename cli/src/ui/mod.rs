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
    path::PathBuf,
};

use annulus_cli_admin::commands::check;
use clap::Args;
use serde::{Deserialize, Deserializer, Serialize};
use tokio::{net::TcpListener, task::JoinHandle};

use self::source::Source;
use crate::{
    daemons::{closing::Closing, config, keys},
    exit::{Failure, Result},
    input::Global,
    output::render::{self, Render},
};

/// `annulus ui`.
#[derive(Debug, Default, Args, Deserialize)]
#[serde(default)]
pub struct UiArgs {
    /// Configuration file (TOML); flags override it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Loopback address to listen on; port 0 picks a free port [default: 127.0.0.1:7080]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen)]
    #[serde(deserialize_with = "loopback")]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    #[serde(skip)]
    checks: check::Options,
    /// Exit when standard input closes
    #[arg(long, hide = true)]
    until_stdin_closes: bool,
}

fn loopback<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    config::as_flag(from, parse_listen)
}

/// Merges the flags with the configuration file.
fn settings(global: &Global, args: &UiArgs) -> Result<(Global, SocketAddr, check::Options)> {
    let file = config::File::load(args.config.as_deref(), keys::UI)?;
    let listen = args.listen.or(file.parse::<UiArgs>()?.listen);
    let listen = listen.unwrap_or((Ipv4Addr::LOCALHOST, 7080).into());
    let stored: check::Options = file.parse()?;
    let checks = check::Options {
        stuck_after: args.checks.stuck_after.or(stored.stuck_after),
        lag_after: args.checks.lag_after.or(stored.lag_after),
        no_probe: args.checks.no_probe || stored.no_probe,
    };
    Ok((file.global(global)?, listen, checks))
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
    let (global, listen, checks) = settings(global, args)?;
    let mut closing = Closing::listen()?;
    let dashboard = Dashboard::start(&global, listen, checks).await?;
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
        let server = tokio::spawn(
            axum::serve(
                annulus_daemon::Listener(listener),
                http::router(token, source),
            )
            .into_future(),
        );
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
    use std::time::Duration;

    use super::*;
    use crate::{daemons::tests::parse, exit::Kind};

    fn load(flags: &str, text: &str) -> Result<(Global, SocketAddr, check::Options)> {
        let (global, args, _file) = parse::<UiArgs>(flags, text);
        settings(&global, &args)
    }

    #[test]
    fn flags_override_and_supplement_the_configuration_file() {
        let text = "control = 'a:1'\nlisten = 'localhost:1'\nstuck_after = '1m'\nno_probe = true";
        let (global, listen, checks) = load("--lag-after 2s", text).expect("valid");
        assert_eq!(global.endpoints, ["a:1"]);
        assert_eq!(listen.to_string(), "127.0.0.1:1");
        assert_eq!(checks.stuck_after, Some(Duration::from_secs(60)));
        assert_eq!(checks.lag_after, Some(Duration::from_secs(2)));
        assert!(checks.no_probe);

        let (_, listen, checks) = load("--listen [::1]:2 --stuck-after 3s", text).expect("valid");
        assert_eq!(listen.port(), 2);
        assert_eq!(checks.stuck_after, Some(Duration::from_secs(3)));

        let (_, listen, _) = load("", "").expect("valid");
        assert_eq!(listen.to_string(), "127.0.0.1:7080");
    }

    #[test]
    fn the_configuration_file_cannot_make_the_dashboard_listen_beyond_loopback() {
        let failure = load("", "listen = '0.0.0.0:7080'").expect_err("not loopback");
        assert_eq!(failure.kind(), Kind::Usage);
        assert!(
            failure.to_string().contains("only on loopback"),
            "{failure}"
        );
    }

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
