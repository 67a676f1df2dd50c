//! `annulus dev`: runs a local cluster, moves data under load and kills the leader.
//!
//! ```text
//!   plan -> cluster (processes) -> load (fill, mix, check) -> scenario (join, kill, drain)
//!                                    |                          |
//!                                    v                          +--> display
//!                                 summary: 0 lost, 0 wrong, or exit code 1
//! ```
//!
//! `annulus_kv::load` generates the load and checks every response.
//!
//! The demo uses the real binary with real processes, disks and sockets. It only throttles copying, to
//! leave time to watch it and to kill the leader.

mod certs;
mod children;
mod cluster;
mod display;
mod empty;
mod plan;
mod postgres;
mod redis;
mod scenario;
mod summary;

use std::{
    net::Ipv4Addr,
    path::PathBuf,
    time::{Duration, Instant},
};

use annulus_kv::{
    KvClient,
    load::{Load, LoadConfig},
};
use annulus_ring::Strategy;
use clap::Args;

use self::{certs::Certs, cluster::Cluster, display::Display, plan::Plan, summary::Summary};
use crate::{
    admin::survey,
    commands::kv,
    daemons::{closing::Closing, redis::StrictArgs},
    exit::{Failure, Result},
    input::Global,
    output::render::{self, grouped},
    ui::Dashboard,
};

/// The arguments that apply only to the demo.
const DEMO_ARGS: [&str; 6] = ["keys", "raw_keys", "key_count", "short", "layout", "tls"];

/// `annulus dev`.
#[derive(Clone, Debug, Args)]
#[command(mut_group("StrictArgs", |group| {
    group.requires("redis").conflicts_with_all(DEMO_ARGS).conflicts_with_all(["empty", "postgres"])
}))]
pub struct DevArgs {
    /// Skip the demo: run one server without rings until Ctrl-C
    #[arg(long, group = "mode", conflicts_with_all = DEMO_ARGS)]
    pub empty: bool,
    /// Skip the demo: run a ring of three Redis or Valkey servers and a gateway until Ctrl-C
    #[arg(long, group = "mode", conflicts_with_all = DEMO_ARGS)]
    pub redis: bool,
    /// The gateway's checks, with `--redis`.
    #[command(flatten)]
    pub strict: StrictArgs,
    /// Run another demo, which grows a PostgreSQL database from one shard to three under load
    #[arg(long, group = "mode", conflicts_with_all = DEMO_ARGS)]
    pub postgres: bool,
    /// The server's port with --empty or --postgres [default: 7001], or the gateway's with --redis [default: 6380]. A
    /// default that is in use is replaced
    #[arg(long, requires = "mode", conflicts_with_all = DEMO_ARGS)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// Load keys from this file, one per line, instead of synthetic keys
    #[arg(long, value_name = "FILE")]
    pub keys: Option<PathBuf>,
    /// Keep every byte of a line except its final LF
    #[arg(long, requires = "keys")]
    pub raw_keys: bool,
    /// Number of synthetic keys [default: 100000, with --short 20000, in a debug build 2000]
    #[arg(long, value_name = "N", conflicts_with = "keys", value_parser = crate::key_list::parse_count)]
    pub key_count: Option<usize>,
    /// Keep data and logs here instead of in a temporary directory
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Keep the cluster running after the demo, with a dashboard
    #[arg(long)]
    pub serve: bool,
    /// Run a shorter demo with fewer keys
    #[arg(long)]
    pub short: bool,
    /// Layout of the demo ring: slots, tokens or rendezvous
    #[arg(long, default_value = "slots")]
    pub layout: Strategy,
    /// Create a CA and certificates, and use mutual TLS and roles on every connection
    #[arg(long)]
    pub tls: bool,
}

/// How long loading, and reading everything back, may take.
const FILL_LIMIT: Duration = Duration::from_secs(180);
const CHECK_LIMIT: Duration = Duration::from_secs(180);
/// How long the bootstrapped ring may reject its first write.
const READY_LIMIT: Duration = Duration::from_secs(20);

/// Runs `annulus dev`.
pub async fn run(global: &Global, args: &DevArgs) -> Result {
    if args.empty {
        return empty::run(global, args).await;
    }
    if args.postgres {
        return Box::pin(postgres::run(global, args)).await;
    }
    if args.redis {
        return redis::run(global, args).await;
    }
    let start = Instant::now();
    let plan = Plan::new(args)?;
    let mut home = DemoDir::new(args)?;
    let certs = if args.tls {
        Certs::create(home.dir.join("certs"))?
    } else {
        Certs::default()
    };
    let mut cluster = Cluster::prepare(global, &home.dir, &plan, certs, args.serve)?;
    let display = Display::new();
    let mut closing = Closing::listen()?;
    let result = tokio::select! {
        result = run_demo(global, &mut home, &mut cluster, display, plan, start) => result,
        why = closing.wait(false) => {
            Err(Failure::failed(format!("stopped by {why} before the end"), "run it again"))
        }
    };
    // The demo is over, so from here on a signal is a normal way to stop.
    let result = match result {
        Ok(()) if args.serve => serve(&cluster, &mut closing).await,
        Ok(()) => Ok(()),
        Err(failure) => Err(survey::diagnose(&cluster.options, failure).await),
    };
    cluster.stop().await;
    if result.is_err() {
        home.keep();
    }
    result
}

async fn run_demo(
    global: &Global,
    home: &mut DemoDir,
    cluster: &mut Cluster,
    mut display: Display,
    plan: Plan,
    start: Instant,
) -> Result {
    plan.notes
        .iter()
        .for_each(|note| display.say(format!("note: {note}")));
    display.say(format!(
        "starting {} servers and {} data nodes in {} zones, data and logs in {}",
        plan::SERVERS,
        plan::NODES,
        plan::ZONES,
        home.dir.display()
    ));
    if let Some(dir) = cluster.certs.dir() {
        display.say(format!(
            "mutual TLS is on, certificates in {}",
            dir.display()
        ));
    }
    cluster.bootstrap(&plan).await?;
    let app = Global {
        tls: cluster.certs.args(certs::APP),
        cluster_id: None,
        ..global.at(cluster.endpoints.clone(), plan.scale.request_timeout)
    };
    let client = kv::connect(&app, plan::RING, "annulus dev").await?;
    first_write(&client, &plan.keys[0]).await?;
    let ready = start.elapsed();
    display.say(format!(
        "ready in {:.2} s: ring bootstrapped, first write read back",
        ready.as_secs_f64()
    ));

    let config = LoadConfig {
        writers: plan.scale.writers,
        value_bytes: plan::VALUE_BYTES,
        ops_per_second: plan.scale.ops_per_s,
        seed: fastrand::u64(..),
        ..LoadConfig::new(plan.keys.clone())
    };
    let mut load =
        Load::new(client, config).map_err(|error| Failure::usage(error, "correct the keys"))?;
    let filled = load.fill(FILL_LIMIT).await.map_err(kv::load_failure)?;
    let (keys, took) = (grouped(filled.keys as u64), filled.elapsed.as_secs_f64());
    display.say(format!("{keys} keys loaded in {took:.2} s"));

    let running = load.start();
    let (figures, ended) = scenario::run(cluster, &running, &plan, &mut display).await;
    // Check the acknowledged writes even if the scenario failed early.
    let mut load = running.stop().await;
    let counts = load.counts();
    display.say("reading every key back");
    let reading = Instant::now();
    let report = load.check_in_batches(CHECK_LIMIT).await;
    display.close();
    let summary = Summary {
        ready,
        run: start.elapsed(),
        filled,
        ops_per_s: counts.ops_per_second() as u64,
        read_back: reading.elapsed(),
        figures,
        finished: ended.is_ok(),
        report,
    };
    render::print(global.output, &summary)?;
    ended?;
    summary.verdict()
}

/// Writes one key and reads it back, to show that the ring serves requests. No other writer runs yet, and
/// the bulk load overwrites the key.
async fn first_write(client: &KvClient, key: &[u8]) -> Result {
    let deadline = Instant::now() + READY_LIMIT;
    while let Err(error) = client.put(key, "ready").await {
        if Instant::now() >= deadline {
            return Err(kv::failure(error));
        }
    }
    match client.get(key).await.map_err(kv::failure)?.value {
        Some(value) if value == "ready" => Ok(()),
        found => Err(Failure::failed(
            format!("the first write was acknowledged, but a read returned {found:?}"),
            "this is a bug: keep the logs and report it",
        )),
    }
}

/// Serves the dashboard and suggests commands, until a signal arrives.
async fn serve(cluster: &Cluster, closing: &mut Closing) -> Result {
    let listen = (Ipv4Addr::LOCALHOST, 0).into();
    let dashboard = Dashboard::start(&cluster.options, listen, Default::default()).await?;
    let url = &dashboard.url;
    let endpoints = cluster.endpoints.join(",");
    let ring = plan::RING;
    let [exports, as_app, security] = cluster
        .certs
        .dir()
        .map(certs::suggestions)
        .unwrap_or_default();
    eprintln!(
        "\nDashboard: {url}\n\
         \nThe cluster stays up until Ctrl-C. Try, in another terminal:\n\
         \n  export ANNULUS_ENDPOINTS={endpoints}{exports}\
         \n  annulus status\
         \n  annulus node list {ring}\
         \n  annulus lookup {ring} user:00000042\
         \n  annulus kv put {ring} greeting hello{as_app}\
         \n  annulus kv get {ring} greeting{as_app}\
         \n  annulus watch {ring}                  # leave it open while you\
         \n  annulus node drain {ring} n5{security}\
         \n  # then kill -9 a server process and repeat these commands\n"
    );
    let why = closing.wait(false).await;
    eprintln!("{why}: stopping");
    Ok(())
}

/// The directory for the demo's data and logs.
struct DemoDir {
    dir: PathBuf,
    temporary: Option<tempfile::TempDir>,
}

impl DemoDir {
    fn new(args: &DevArgs) -> Result<Self> {
        let Some(dir) = &args.data_dir else {
            let temporary = tempfile::Builder::new().prefix("annulus-dev-").tempdir()?;
            annulus_util::create_private_dir(temporary.path())?;
            return Ok(Self {
                dir: temporary.path().to_owned(),
                temporary: Some(temporary),
            });
        };
        let unusable = |error: std::io::Error| {
            let next = "choose a writable directory";
            Failure::usage(format!("--data-dir {}: {error}", dir.display()), next)
        };
        std::fs::create_dir_all(dir).map_err(unusable)?;
        // The demo would mistake an earlier run's data for its own.
        if std::fs::read_dir(dir).map_err(unusable)?.next().is_some() {
            return Err(Failure::usage(
                format!("--data-dir {} is not empty", dir.display()),
                "choose a new or empty directory",
            ));
        }
        annulus_util::create_private_dir(dir).map_err(unusable)?;
        // Pass children an absolute path, so that their working directory does not matter.
        let dir = std::path::absolute(dir).map_err(unusable)?;
        Ok(Self {
            dir,
            temporary: None,
        })
    }

    /// Keeps a temporary directory instead of deleting it, for debugging.
    fn keep(&mut self) {
        if let Some(temporary) = self.temporary.take() {
            let dir = temporary.keep();
            eprintln!("data and logs are kept in {}", dir.display());
        }
    }
}
