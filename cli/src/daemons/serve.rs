//! `annulus serve`: one control-plane server.

use std::{
    net::SocketAddr,
    num::NonZeroU64,
    path::{Path, PathBuf},
};

use annulus_control_plane::{
    Config, Ended, Server,
    config::{InitialCluster, LimitConfig, LinkConfig, LogConfig, RaftConfig, WatchConfig},
};
use clap::Args;
use serde::Deserialize;

use crate::{
    daemons::{
        closing::Closing,
        config::{self, required},
        kv_node,
    },
    exit::{Failure, Result},
    input::{
        Global,
        tls::{ModeArgs, TlsArgs},
        values::{from_one, parse_address},
    },
};

/// `annulus serve`.
#[derive(Clone, Debug, Default, Args)]
pub struct ServeArgs {
    /// Configuration file (TOML); flags override it
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Unique server ID, from 1; never reuse one
    #[arg(long, value_name = "N", value_parser = from_one::<u64>)]
    pub id: Option<u64>,
    /// Address to listen on
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    pub listen: Option<SocketAddr>,
    /// Address that peers and clients connect to [default: the listen address]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Directory for the Raft log and its snapshots
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Initialize a cluster of these servers once all are running and empty; safe to leave set
    #[arg(long, value_name = "ID=HOST:PORT,..")]
    pub initial_cluster: Option<InitialCluster>,
    /// Serve `/metrics`, `/livez` and `/readyz` on this address [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    pub metrics: Option<SocketAddr>,
    /// The stage of a migration to TLS.
    #[command(flatten)]
    pub mode: ModeArgs,
    /// Allow unauthenticated plaintext on non-loopback addresses
    #[arg(long)]
    pub insecure: bool,
    /// Exit when standard input closes (for child processes)
    #[arg(long, hide = true)]
    pub until_stdin_closes: bool,
}

/// Runs `annulus serve` until a signal comes.
pub async fn run(global: &Global, args: &ServeArgs) -> Result {
    let config = settings(&global.tls, args)?;
    make_parent(&config.data_dir).map_err(|error| {
        let shown = config.data_dir.display();
        Failure::failed(
            format!("cannot create the parent of {shown}: {error}"),
            "choose another --data-dir",
        )
    })?;
    let server = Server::start(config).await.map_err(super::cannot_start)?;
    let mut closing = Closing::listen()?;
    eprintln!("listening on {}", server.local_addr());
    let why = tokio::select! {
        why = closing.wait(args.until_stdin_closes) => why,
        // What raft cannot go on from ends the process: a supervisor starts it again.
        ended = server.ended() => {
            let reason = match ended {
                Ended::Stopped => "the server stopped".to_owned(),
                Ended::Failed(reason) => reason,
            };
            return Err(Failure::failed(reason, "restart the process; it recovers from its data directory"));
        }
    };
    eprintln!("{why}: stopping");
    server.shutdown().await;
    Ok(())
}

/// Makes the folders above `dir` that are missing, each synced into the one above it: a power cut
/// must not take away the directory of a server that has voted. (The server makes `dir` itself.)
fn make_parent(dir: &Path) -> std::io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let above: Vec<&Path> = dir
        .ancestors()
        .skip(1)
        .take_while(|above| !above.exists())
        .collect();
    for missing in above.into_iter().rev() {
        // Another server may be creating the same parent.
        std::fs::create_dir_all(missing)?;
        if let Some(parent) = missing.parent() {
            annulus_util::sync_directory(parent)?;
        }
    }
    Ok(())
}

/// The file as it is written: what flags may give is optional here.
#[derive(Debug, Default, Deserialize)]
struct File {
    server_id: Option<NonZeroU64>,
    listen: Option<SocketAddr>,
    advertise: Option<String>,
    data_dir: Option<PathBuf>,
    initial_cluster: Option<InitialCluster>,
    insecure: Option<bool>,
    tls_ca: Option<PathBuf>,
    tls_cert: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    tls_mode: Option<String>,
    metrics_listen: Option<SocketAddr>,
    #[serde(default)]
    log: LogConfig,
    #[serde(default)]
    raft: RaftConfig,
    #[serde(default)]
    watch: WatchConfig,
    #[serde(default)]
    link: LinkConfig,
    #[serde(default)]
    limits: LimitConfig,
}

/// The file's settings, flags put over them.
fn settings(tls: &TlsArgs, args: &ServeArgs) -> Result<Config> {
    let file = match &args.config {
        Some(path) => {
            let keys = config::Keys {
                command: "annulus serve",
                known: annulus_control_plane::config::KEYS,
                other: ("annulus kv serve", kv_node::KEYS),
            };
            config::load(path, keys)?
        }
        None => File::default(),
    };
    let id = args.id.and_then(NonZeroU64::new).or(file.server_id);
    let advertise = args.advertise.clone().or(file.advertise);
    let data_dir = args.data_dir.clone().or(file.data_dir);
    let mut settings = Config {
        tls_mode: args.mode.or(file.tls_mode)?,
        advertise: advertise
            .map(|text| super::advertise::parse(&text))
            .transpose()?,
        insecure: args.insecure || file.insecure.unwrap_or(false),
        metrics_listen: args.metrics.or(file.metrics_listen),
        initial_cluster: args.initial_cluster.clone().or(file.initial_cluster),
        log: file.log,
        raft: file.raft,
        watch: file.watch,
        link: file.link,
        limits: file.limits,
        ..Config::new(
            required(id, "--id", "server_id")?,
            required(args.listen.or(file.listen), "--listen", "listen")?,
            required(data_dir, "--data-dir", "data_dir")?,
        )
    };
    // Loading the files here gives a bad one the same message and exit code as in other commands.
    if let Some(tls) = tls
        .or(file.tls_ca, file.tls_cert, file.tls_key)
        .load(settings.tls_mode)?
    {
        settings.set_tls(tls.files().clone());
    }
    let whence = match &args.config {
        Some(path) => format!("configuration {}: ", path.display()),
        None => String::new(),
    };
    settings.validate().map_err(|error| {
        Failure::usage(
            format!("{whence}{error}"),
            "correct the flag or the file; the configuration reference lists every key",
        )
    })?;
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::exit::Kind;

    fn settings(args: &ServeArgs) -> Result<Config> {
        super::settings(&TlsArgs::default(), args)
    }

    fn file(text: &str) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        file.write_all(text.as_bytes()).expect("written");
        file
    }

    fn with(file: &tempfile::NamedTempFile) -> ServeArgs {
        ServeArgs {
            config: Some(file.path().to_owned()),
            ..ServeArgs::default()
        }
    }

    #[test]
    fn flags_override_the_file_and_fill_its_gaps() {
        let file = file("listen = '127.0.0.1:7001'\ndata_dir = 'a'\n");
        let listen = Some("127.0.0.1:7009".parse().expect("an address"));
        let args = ServeArgs {
            id: Some(2),
            listen,
            ..with(&file)
        };
        let config = settings(&args).expect("complete");
        assert_eq!(config.server_id.get(), 2);
        assert_eq!(config.listen.port(), 7009);
        assert_eq!(config.data_dir, Path::new("a"));
    }

    #[test]
    fn an_unknown_key_names_the_nearest_known_one() {
        let file = file("server_id = 1\nlisten = '127.0.0.1:1'\ndata_dirr = 'a'\ndata_dir = 'b'\n");
        let failure = settings(&with(&file)).expect_err("misspelt");
        assert_eq!(failure.kind(), Kind::Usage);
        assert!(
            failure
                .to_string()
                .contains("`data_dirr`; did you mean `data_dir`"),
            "{failure}"
        );
    }

    #[test]
    fn servers_that_start_together_can_create_the_same_parent() {
        let root = tempfile::tempdir().expect("a directory");
        let dir = root.path().join("a/b/c/d/e/f/g/h/s1");
        let start = std::sync::Barrier::new(8);
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    start.wait();
                    make_parent(&dir).expect("an existing parent is no error");
                });
            }
        });
    }

    #[test]
    fn a_misspelt_key_is_told_before_the_one_that_it_should_be_is_missed() {
        let file = file("server_idd = 1\nlisten = '127.0.0.1:1'\ndata_dir = 'b'\n");
        let failure = settings(&with(&file)).expect_err("misspelt").to_string();
        assert!(failure.contains("did you mean `server_id`"), "{failure}");
    }

    #[test]
    fn errors_name_the_line_of_the_file_as_it_is_written() {
        let text = "# a comment\nserver_id = 1\nlisten = '127.0.0.1:1'\ndata_dir = 'b'\n\n\
                    [watch]\nprogress_ms = 0\n";
        let file = file(text);
        let failure = settings(&with(&file)).expect_err("0").to_string();
        assert!(failure.contains("line 7"), "{failure}");
        assert!(failure.contains("a number from 1"), "{failure}");
        assert_eq!(failure.matches(": configuration").count(), 1, "{failure}");
    }

    #[test]
    fn what_is_missing_is_named_with_flag_and_key() {
        let failure = settings(&ServeArgs::default()).expect_err("nothing given");
        assert!(failure.to_string().contains("--id"), "{failure}");
    }

    #[test]
    fn other_addresses_than_loopback_need_insecure() {
        let args = |insecure| ServeArgs {
            id: Some(1),
            listen: Some("0.0.0.0:7001".parse().expect("an address")),
            advertise: Some("10.0.0.1:7001".to_owned()),
            data_dir: Some("a".into()),
            insecure,
            ..ServeArgs::default()
        };
        assert_eq!(
            settings(&args(false)).expect_err("open").kind(),
            Kind::Usage
        );
        assert!(settings(&args(true)).is_ok());
    }
}
