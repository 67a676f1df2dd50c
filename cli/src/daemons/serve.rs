//! `annulus serve`: one control-plane server.

use std::{
    num::NonZeroU64,
    path::{Path, PathBuf},
};

use annulus_control_plane::{
    Config, Ended, Server,
    config::{InitialCluster, LimitConfig, LinkConfig, LogConfig, RaftConfig, WatchConfig},
};
use clap::Args;
use serde::Deserialize;

use super::{
    closing::Closing,
    config::required,
    flags::{Daemon, DaemonArgs},
    keys,
};
use crate::{
    exit::{Failure, Result},
    input::{Global, values::from_one},
};

/// `annulus serve`.
#[derive(Clone, Debug, Default, Args)]
pub struct ServeArgs {
    /// Unique server ID, from 1; never reuse one
    #[arg(long, value_name = "N", value_parser = from_one::<u64>)]
    pub id: Option<u64>,
    /// Address that peers and clients connect to [default: the listen address]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Directory for the Raft log and its snapshots
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Initialize a cluster of these servers once all are running and empty; safe to leave set
    #[arg(long, value_name = "ID=HOST:PORT,..")]
    pub initial_cluster: Option<InitialCluster>,
    /// With --insecure: also accept JSON calls from HTTP clients such as curl
    #[arg(long)]
    pub insecure_json: bool,
    #[command(flatten)]
    daemon: DaemonArgs,
}

/// Runs `annulus serve` until a signal arrives.
pub async fn run(global: &Global, args: &ServeArgs) -> Result {
    let mut closing = Closing::listen()?;
    let daemon = Daemon::load(global, &args.daemon, keys::SERVE)?;
    let config = settings(&daemon, args)?;
    make_parent(&config.data_dir).map_err(|error| {
        let shown = config.data_dir.display();
        Failure::failed(
            format!("cannot create the parent of {shown}: {error}"),
            "choose another --data-dir",
        )
    })?;
    let Some(started) = closing.unless_signaled(Server::start(config)).await else {
        return Ok(());
    };
    let server = started.map_err(super::cannot_start)?;
    let failure = async {
        let reason = match server.ended().await {
            Ended::Stopped => "the server stopped".to_owned(),
            Ended::Failed(reason) => reason,
        };
        Failure::failed(
            reason,
            "unless the message advises otherwise, restart the process; it recovers from its data directory",
        )
    };
    daemon.wait(closing, server.local_addr(), failure).await?;
    server.shutdown().await;
    Ok(())
}

/// Creates and syncs the missing ancestors of `dir`, so that a power loss cannot remove the directory of
/// a server that has voted. The server creates `dir` itself.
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

/// The file keys that only a server has.
#[derive(Default, Deserialize)]
#[serde(default)]
struct File {
    server_id: Option<NonZeroU64>,
    advertise: Option<String>,
    data_dir: Option<PathBuf>,
    initial_cluster: Option<InitialCluster>,
    insecure_json: bool,
    log: LogConfig,
    raft: RaftConfig,
    watch: WatchConfig,
    link: LinkConfig,
    limits: LimitConfig,
}

fn settings(daemon: &Daemon, args: &ServeArgs) -> Result<Config> {
    let file: File = daemon.file.parse()?;
    let id = args.id.and_then(NonZeroU64::new).or(file.server_id);
    let advertise = args.advertise.clone().or(file.advertise);
    let data_dir = args.data_dir.clone().or(file.data_dir);
    let mut settings = Config {
        tls_mode: daemon.mode,
        advertise: advertise
            .map(|text| super::advertise::parse(&text))
            .transpose()?,
        insecure: daemon.insecure,
        insecure_json: args.insecure_json || file.insecure_json,
        metrics_listen: daemon.metrics,
        initial_cluster: args.initial_cluster.clone().or(file.initial_cluster),
        log: file.log,
        raft: file.raft,
        watch: file.watch,
        link: file.link,
        limits: file.limits,
        ..Config::new(
            required(id, "--id", "server_id")?,
            required(daemon.listen, "--listen", "listen")?,
            required(data_dir, "--data-dir", "data_dir")?,
        )
    };
    if let Some(tls) = &daemon.tls {
        settings.set_tls(tls.files().clone());
    }
    settings.validate().map_err(|error| {
        Failure::usage(
            format!("{}{error}", daemon.file.prefix),
            "correct the flag or the file; the configuration reference lists every key",
        )
    })?;
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{daemons::tests::parse, exit::Kind};

    fn settings(flags: &str, text: &str) -> Result<Config> {
        let (global, args, _file) = parse::<ServeArgs>(flags, text);
        super::settings(&Daemon::load(&global, &args.daemon, keys::SERVE)?, &args)
    }

    #[test]
    fn flags_override_and_supplement_the_configuration_file() {
        let text = "listen = '127.0.0.1:7001'\ndata_dir = 'a'\n";
        let config = settings("--id 2 --listen 127.0.0.1:7009", text).expect("complete");
        assert_eq!(config.server_id.get(), 2);
        assert_eq!(config.listen.port(), 7009);
        assert_eq!(config.data_dir, Path::new("a"));
    }

    #[test]
    fn an_unknown_key_names_the_nearest_known_one() {
        let text = "server_id = 1\nlisten = '127.0.0.1:1'\ndata_dirr = 'a'\ndata_dir = 'b'\n";
        let failure = settings("", text).expect_err("misspelt");
        assert_eq!(failure.kind(), Kind::Usage);
        assert!(
            failure
                .to_string()
                .contains("`data_dirr`; did you mean `data_dir`"),
            "{failure}"
        );
    }

    #[test]
    fn servers_that_start_together_can_create_the_same_parent_directory() {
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
    fn a_misspelled_required_key_is_reported_as_misspelled_not_missing() {
        let text = "server_idd = 1\nlisten = '127.0.0.1:1'\ndata_dir = 'b'\n";
        let failure = settings("", text).expect_err("misspelt").to_string();
        assert!(failure.contains("did you mean `server_id`"), "{failure}");
    }

    #[test]
    fn errors_name_the_line_of_the_file_as_it_is_written() {
        let text = "# a comment\nserver_id = 1\nlisten = '127.0.0.1:1'\ndata_dir = 'b'\n\n\
                    [watch]\nprogress_ms = 0\n";
        let failure = settings("", text).expect_err("0").to_string();
        assert!(failure.contains("line 7"), "{failure}");
        assert!(failure.contains("a number from 1"), "{failure}");
        assert_eq!(failure.matches(": configuration").count(), 1, "{failure}");
    }

    #[test]
    fn a_missing_setting_is_reported_with_its_flag() {
        let failure = settings("", "").expect_err("nothing given");
        assert!(failure.to_string().contains("--id"), "{failure}");
    }

    #[test]
    fn plaintext_on_a_non_loopback_address_needs_insecure() {
        let flags = "--id 1 --listen 0.0.0.0:7001 --advertise 10.0.0.1:7001 --data-dir a";
        assert_eq!(settings(flags, "").expect_err("open").kind(), Kind::Usage);
        assert!(settings(&format!("{flags} --insecure"), "").is_ok());
        assert!(settings(flags, "insecure = true").is_ok());
    }
}
