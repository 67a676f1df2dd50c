//! `annulus redis proxy`: serves a cache ring to any Redis client.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use annulus_cli_base::fill;
use annulus_redis_cache::gateway::{Gateway, GatewayConfig, GatewayError, Passwords};
use annulus_ring::RingName;
use clap::Args;
use serde::{Deserialize, Deserializer};

use super::{
    cannot_start,
    closing::Closing,
    config::{self, required},
    flags::{Daemon, DaemonArgs, SecretsArgs},
    keys,
};
use crate::{
    exit::{Failure, Result},
    input::{Global, values},
};

const WATCHER_NAME: &str = "annulus redis proxy";
const PASSWORD_VARIABLE: &str = "ANNULUS_REDIS_PASSWORD";
/// The range of `--max-message`. Redis takes no longer string.
const MESSAGE_BYTES: std::ops::RangeInclusive<usize> = 2 << 20..=512 << 20;

/// `annulus redis proxy`.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(default)]
#[command(mut_arg("listen", |arg| arg.help("Address for Redis clients")))]
pub struct GatewayArgs {
    /// Cache ring of database 0
    #[arg(long)]
    ring: Option<RingName>,
    /// Rings of other databases that clients may SELECT
    #[arg(long = "database", value_name = "N=RING,..", value_delimiter = ',')]
    #[serde(deserialize_with = "config::list")]
    databases: Option<Vec<String>>,
    #[command(flatten)]
    #[serde(skip)]
    daemon: DaemonArgs,
    #[command(flatten)]
    #[serde(skip)]
    secrets: SecretsArgs,
    /// File with the clients' passwords, one per line [default: $ANNULUS_REDIS_PASSWORD, or none]
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Certificate for TLS to clients
    #[arg(long, value_name = "FILE")]
    listen_cert: Option<PathBuf>,
    /// Private key of --listen-cert
    #[arg(long, value_name = "FILE")]
    listen_key: Option<PathBuf>,
    /// Require client certificates from these CAs
    #[arg(long, value_name = "FILE")]
    listen_ca: Option<PathBuf>,
    /// URL of each Redis server, such as rediss://user:password@{service}. Pass a password through the
    /// environment, because other users can see the command line [default: redis://{service}]
    #[arg(long, value_name = "URL")]
    #[arg(env = "ANNULUS_REDIS_URL", hide_env_values = true)]
    server_url: Option<String>,
    /// CA certificates for rediss:// servers [default: the system's]
    #[arg(long, value_name = "FILE")]
    server_ca: Option<PathBuf>,
    /// Client certificate for rediss:// servers
    #[arg(long, value_name = "FILE")]
    server_cert: Option<PathBuf>,
    /// Private key of --server-cert
    #[arg(long, value_name = "FILE")]
    server_key: Option<PathBuf>,
    /// Cache snapshots in this directory, to start without the control plane
    #[arg(long, value_name = "DIR")]
    cache_dir: Option<PathBuf>,
    /// Serve the hottest string keys from memory for this long, such as 100ms [default: off]
    #[arg(long, value_name = "TIME", value_parser = values::parse_duration)]
    #[serde(deserialize_with = "config::duration")]
    near_cache: Option<Duration>,
    /// Do not sample key names for INFO hotkeys
    #[arg(long)]
    no_hot_keys: bool,
    #[command(flatten)]
    #[serde(skip)]
    strict: StrictArgs,
    /// How long a request waits for a server or a newer snapshot [default: 5s]
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    #[serde(deserialize_with = "timeout")]
    request_timeout: Option<Duration>,
    /// Maximum number of clients [default: 20000]
    #[arg(long, value_name = "N")]
    max_clients: Option<std::num::NonZeroU32>,
    /// Largest request or reply [default: 32MiB]
    #[arg(long, value_name = "SIZE", value_parser = values::parse_size::<usize>)]
    #[serde(deserialize_with = "size")]
    max_message: Option<usize>,
    /// Memory for all clients' large requests and replies [default: 16 times --max-message]
    #[arg(long, value_name = "SIZE", value_parser = values::parse_size::<usize>)]
    #[serde(deserialize_with = "size")]
    max_buffers: Option<usize>,
}

/// The checks that keep a ring from answering differently from one Redis server. Each is on by default.
#[derive(Clone, Debug, Default, Args, Deserialize)]
pub struct StrictArgs {
    /// Refuse a transaction across slots. With =false, split it and give up its atomicity [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", hide_possible_values = true)]
    strict_multi: Option<bool>,
    /// Refuse a RENAME across slots. With =false, split it, which can lose the key [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", hide_possible_values = true)]
    strict_rename: Option<bool>,
    /// Refuse a script's use of any key that it has not declared. With =false, such a use can reach the wrong
    /// server [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", hide_possible_values = true)]
    strict_scripts: Option<bool>,
    /// Let Symfony's tag-aware cache store items, although an invalidation can miss some after a server has failed
    /// [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", hide_possible_values = true)]
    symfony_tags: Option<bool>,
}

impl StrictArgs {
    /// The flags that pass these settings on to a gateway.
    pub fn flags(&self) -> impl Iterator<Item = String> {
        let settings = [
            ("strict-multi", self.strict_multi),
            ("strict-rename", self.strict_rename),
            ("strict-scripts", self.strict_scripts),
            ("symfony-tags", self.symfony_tags),
        ];
        settings
            .into_iter()
            .filter_map(|(name, value)| Some(format!("--{name}={}", value?)))
    }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = values::parse_timeout(text)?;
    let is_valid = timeout <= Duration::from_secs(3_600);
    is_valid
        .then_some(timeout)
        .ok_or_else(|| "the timeout is at most 1h".to_owned())
}

fn timeout<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    config::as_flag(from, parse_timeout)
}

fn size<'de, D: Deserializer<'de>>(from: D) -> Result<Option<usize>, D::Error> {
    config::as_flag(from, values::parse_size)
}

/// Runs `annulus redis proxy` until a signal arrives.
pub async fn run(global: &Global, args: GatewayArgs) -> Result {
    let closing = Closing::listen()?;
    let daemon = Daemon::load(global, &args.daemon, keys::GATEWAY)?;
    let config = settings(
        &daemon,
        args,
        std::env::var_os(PASSWORD_VARIABLE).map(|password| password.into_encoded_bytes()),
    )?;
    let metrics = match daemon.metrics {
        Some(address) => Some(super::bind(daemon.allow("--metrics", address)?).await?),
        None => None,
    };
    let mut gateway = Gateway::start(config).map_err(failure)?;
    if let Some(listener) = metrics {
        gateway.serve_metrics(listener);
    }
    let address = gateway.local_addr();
    let failure = async {
        gateway.ended().await;
        Failure::failed(
            "the gateway stopped unexpectedly",
            "restart it; no data is lost",
        )
    };
    daemon.wait(closing, address, failure).await?;
    gateway.shutdown().await;
    Ok(())
}

fn failure(error: GatewayError) -> Failure {
    match error {
        GatewayError::Unauthenticated(_) => Failure::usage(
            error,
            "pass --password-file or --listen-ca, with --listen-cert and --listen-key, or --insecure on a \
             trusted network",
        ),
        GatewayError::PlaintextPassword(_) => Failure::usage(
            error,
            "pass --listen-cert and --listen-key, or --insecure-secrets on a trusted network",
        ),
        _ => cannot_start(error),
    }
}

/// `variable` is the password in the environment.
fn settings(
    daemon: &Daemon,
    mut args: GatewayArgs,
    variable: Option<Vec<u8>>,
) -> Result<GatewayConfig> {
    let file: GatewayArgs = daemon.file.parse()?;
    fill!(args, file; ring, databases, password_file, listen_cert, listen_key, listen_ca, server_url);
    fill!(args, file; server_ca, server_cert, server_key, cache_dir, near_cache, request_timeout);
    fill!(args, file; max_clients, max_message, max_buffers);
    let watch =
        |ring| (daemon.global).cached_watcher(ring, WATCHER_NAME, args.cache_dir.as_deref());
    let ring = required(args.ring, "--ring", "ring")?;
    let mut config =
        GatewayConfig::new(watch(ring)?, required(daemon.listen, "--listen", "listen")?);
    for item in values::items(&args.databases.unwrap_or_default()) {
        let parsed = item.split_once('=');
        let parsed = parsed.and_then(|(number, ring)| number.parse().ok().zip(ring.parse().ok()));
        let is_new =
            |(number, _): &(u32, RingName)| *number != 0 && !config.databases.contains_key(number);
        let (number, ring) = parsed.filter(is_new).ok_or_else(|| {
            Failure::usage(
                format!("--database {item} is invalid"),
                "give each number from 1 once, as in 1=sessions",
            )
        })?;
        let known = (config.databases.values().chain([&config.ring]))
            .find(|client| *client.ring() == ring)
            .cloned();
        config
            .databases
            .insert(number, known.map_or_else(|| watch(ring), Ok)?);
    }
    config.passwords = passwords(args.password_file.as_deref(), variable)?;
    config.listen_identity = config::pair("listen", args.listen_cert, args.listen_key)?;
    config.listen_ca = args.listen_ca;
    config.insecure = daemon.insecure;
    config.insecure_secrets = args.secrets.merge(&daemon.file)?;
    config.server_tls.insecure_secrets = config.insecure_secrets;
    config.server_url = args.server_url.unwrap_or(config.server_url);
    config.server_tls.ca = args.server_ca;
    config.server_tls.identity = config::pair("server", args.server_cert, args.server_key)?;
    config.near_cache = args.near_cache.filter(|ttl| !ttl.is_zero());
    config.hot_keys = !(args.no_hot_keys || file.no_hot_keys);
    let (mut strict, stored) = (args.strict, daemon.file.parse::<StrictArgs>()?);
    fill!(strict, stored; strict_multi, strict_rename, strict_scripts, symfony_tags);
    config.strict_multi = strict.strict_multi.unwrap_or(config.strict_multi);
    config.strict_rename = strict.strict_rename.unwrap_or(config.strict_rename);
    config.strict_scripts = strict.strict_scripts.unwrap_or(config.strict_scripts);
    config.symfony_tags = strict.symfony_tags.unwrap_or(config.symfony_tags);
    if config.symfony_tags && !config.strict_scripts {
        return Err(Failure::usage(
            "--symfony-tags needs strict scripts, without which an invalidation reaches only one server",
            "remove --strict-scripts=false, or run a second gateway for Symfony",
        ));
    }
    config.timeout = args.request_timeout.unwrap_or(config.timeout);
    config.max_clients = args
        .max_clients
        .map_or(config.max_clients, |limit| limit.get() as usize);
    config.max_message = args.max_message.unwrap_or(config.max_message);
    config.max_buffers = args
        .max_buffers
        .unwrap_or(config.max_message.saturating_mul(16));
    if !MESSAGE_BYTES.contains(&config.max_message) {
        return Err(Failure::usage(
            "--max-message is out of range",
            "choose from 2MiB to 512MiB",
        ));
    }
    if config.max_buffers < 2 * config.max_message {
        return Err(Failure::usage(
            "--max-buffers is too small",
            "choose at least twice --max-message",
        ));
    }
    Ok(config)
}

/// The errors omit the path, which may be a password passed by mistake.
fn passwords(file: Option<&Path>, variable: Option<Vec<u8>>) -> Result<Option<Passwords>> {
    let (source, read) = match (file, variable) {
        (Some(path), _) => ("--password-file", Passwords::from_file(path)),
        (None, Some(text)) => (PASSWORD_VARIABLE, Passwords::parse(&text)),
        (None, None) => return Ok(None),
    };
    read.map(Some).map_err(|error| {
        Failure::usage(
            format!("{source}: {error}"),
            "give a readable file or a variable with one password on each line",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::{file, parse};

    fn settings(flags: &str, text: &str, variable: Option<&str>) -> Result<GatewayConfig> {
        let (global, args, _file) = parse::<GatewayArgs>(flags, text);
        let daemon = Daemon::load(&global, &args.daemon, keys::GATEWAY)?;
        super::settings(&daemon, args, variable.map(Into::into))
    }

    #[tokio::test]
    async fn flags_override_and_supplement_the_configuration_file() {
        let text = "ring = 'a'\nlisten = '127.0.0.1:1'\ndatabases = ['1=b', '2=a']\nnear_cache = '1s'\n\
                    max_message = '4MiB'";
        let config = settings("--near-cache 100ms", text, None).expect("complete");
        assert_eq!(config.near_cache, Some(Duration::from_millis(100)));
        assert_eq!(config.databases[&1].ring().as_str(), "b");
        assert_eq!(
            (config.max_message, config.max_buffers),
            (4 << 20, 64 << 20)
        );
        for flags in [
            "--database 0=b",
            "--database 1=b,1=c",
            "--database b",
            "--max-buffers 1",
        ] {
            assert!(settings(flags, text, None).is_err(), "{flags}");
        }
    }

    #[tokio::test]
    async fn the_gateway_is_strict_unless_a_flag_or_a_key_opts_out() {
        for (flags, line, expected) in [
            ("", "", (true, true)),
            ("--strict-multi=false --strict-scripts", "", (false, true)),
            ("", "strict_scripts = false", (true, false)),
            ("--strict-multi", "strict_multi = false", (true, true)),
        ] {
            let text = format!("ring = 'a'\nlisten = '127.0.0.1:1'\n{line}");
            let config = settings(flags, &text, None).expect("complete");
            let found = (config.strict_multi, config.strict_scripts);
            assert_eq!(found, expected, "{flags} {line}");
        }
    }

    #[tokio::test]
    async fn only_insecure_secrets_allows_plaintext_passwords() {
        for (flags, line, expected) in [
            ("--insecure", "", false),
            ("--insecure-secrets", "", true),
            ("", "insecure_secrets = true", true),
        ] {
            let text = format!("ring = 'a'\nlisten = '127.0.0.1:1'\n{line}");
            let config = settings(flags, &text, Some("secret")).expect("complete");
            assert_eq!(config.insecure_secrets, expected, "{flags} {line}");
            assert_eq!(config.server_tls.insecure_secrets, expected);
        }
    }

    #[test]
    fn an_empty_password_file_does_not_fall_back_to_the_variable() {
        let read = |text| passwords(Some(file(text).path()), Some("other".into()));
        assert!(read("a\nb").expect("two passwords").is_some());
        assert!(read("\n").is_err());
    }
}
