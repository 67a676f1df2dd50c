//! `annulus dev --redis`: a ring of local Redis servers behind a gateway, to develop against.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use annulus_cli_admin::commands::ring::{create::bootstrap_request, redis::WARM_UP_MS};
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};
use serde::Serialize;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{
    DemoDir, DevArgs,
    certs::Certs,
    children::{Process, free_ports},
    cluster::{Cluster, START_LIMIT, node_name},
    empty::{CHECK_INTERVAL, choose_port},
};
use crate::{
    daemons::{closing::Closing, redis::StrictArgs},
    exit::{Failure, Result},
    input::Global,
    output::render::{self, Render},
};

const RING: &str = "cache";
const NODES: usize = 3;
const GATEWAY_PORT: u16 = 6380;

/// Runs the ring until a signal arrives.
pub async fn run(global: &Global, args: &DevArgs) -> Result {
    let program = find_server()?;
    let gateway = match args.port {
        Some(port) => choose_port(Some(port))?,
        None => free_ports(1, &[GATEWAY_PORT])?[0],
    };
    let mut closing = Closing::listen()?;
    let mut home = DemoDir::new(args)?;
    let mut cluster =
        Cluster::without_nodes(global, &home.dir, &[choose_port(None)?], Certs::default())?;
    let serving = async {
        let ready = start(&mut cluster, &home.dir, &program, gateway, &args.strict).await?;
        render::print_item(global.output, &ready)?;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            cluster.check()?;
        }
    };
    let result = tokio::select! {
        // Ctrl-C also reaches the children, whose exit is then no failure.
        biased;
        why = closing.wait(false) => {
            eprintln!("{why}: stopping");
            Ok(())
        }
        result = serving => result,
    };
    cluster.stop().await;
    if result.is_err() {
        home.keep();
    }
    result
}

fn find_server() -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let places = |name| std::env::split_paths(&path).map(move |dir| dir.join(name));
    let mut found = ["redis-server", "valkey-server"]
        .into_iter()
        .flat_map(places);
    found.find(|program| program.is_file()).ok_or_else(|| {
        Failure::failed(
            "neither redis-server nor valkey-server is on the PATH",
            "install Redis 7.0 or later, or Valkey",
        )
    })
}

async fn start(
    cluster: &mut Cluster,
    dir: &Path,
    program: &Path,
    gateway: u16,
    strict: &StrictArgs,
) -> Result<Ready> {
    let (began, logs) = (Instant::now(), dir.join("logs"));
    let deadline = began + START_LIMIT;
    let words = |line: String| Vec::from_iter(line.split(' ').map(str::to_owned));
    cluster.start_servers().await?;
    // As `ring create --redis`, but never with automatic removal: nothing here would join a removed node again.
    let create = v1::CreateRingRequest {
        ring: RING.to_owned(),
        kind: "cache".to_owned(),
        slot_bits: 14,
        rf: 1,
        w: 1,
        r: 1,
        hash_tags: Some(true),
        warm_up: Some(v1::WarmUp {
            limit_ms: Some(WARM_UP_MS),
            hit_ratio_permille: 0,
        }),
        ..Default::default()
    };
    while let Err(error) = cluster.admin.create_ring(create.clone()).await {
        cluster.wait_to_retry(error, deadline).await?;
    }
    let common = format!("--ring={RING} --endpoints={}", cluster.endpoints.join(","));
    let mut nodes = Vec::<NodeId>::new();
    for (number, ports) in (1..).zip(free_ports(2 * NODES, &[])?.chunks(2)) {
        let (name, redis, agent) = (node_name(number), ports[0], ports[1]);
        let mut args = words(format!(
            "--bind 127.0.0.1 --port {redis} --dbfilename {name}.rdb"
        ));
        args.extend(["--save", "", "--dir"].map(str::to_owned));
        args.push(dir.display().to_string());
        cluster.add(Process::new(&format!("{name}-redis"), &logs, args).of_program(program))?;
        await_reply(cluster, redis, b"PING\r\n", deadline).await?;
        let mut args = words(format!(
            "redis serve {common} --node={name} --zone=z{number} --server=127.0.0.1:{redis} \
             --listen=127.0.0.1:{agent}"
        ));
        args.push(format!("--data-dir={}", dir.join(&name).display()));
        cluster.add(Process::new(&name, &logs, args))?;
        nodes.push(name.parse().expect("a plain word is a name"));
    }
    let ring: RingName = RING.parse().expect("a plain word is a name");
    // The bootstrap is rejected until every node has registered.
    let request = bootstrap_request(&ring, &nodes, &Default::default());
    while let Err(error) = cluster.admin.found_ring(request.clone()).await {
        cluster.wait_to_retry(error, deadline).await?;
    }
    let mut args = words(format!("redis proxy {common} --listen=127.0.0.1:{gateway}"));
    args.extend(strict.flags());
    cluster.add(Process::new("gateway", &logs, args))?;
    // This needs every server.
    await_reply(cluster, gateway, b"DBSIZE\r\n", deadline).await?;
    Ok(Ready {
        url: format!("redis://127.0.0.1:{gateway}"),
        ring: RING,
        endpoints: cluster.endpoints.clone(),
        data_dir: dir.display().to_string(),
        took: began.elapsed(),
    })
}

/// Waits until the process at `port` answers `request` without an error.
async fn await_reply(
    cluster: &mut Cluster,
    port: u16,
    request: &[u8],
    deadline: Instant,
) -> Result {
    loop {
        let ask = async {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
            stream.write_all(request).await?;
            stream.read_u8().await
        };
        if let Ok(Ok(b'+' | b':')) = tokio::time::timeout_at(deadline.into(), ask).await {
            return Ok(());
        }
        let failure = Failure::failed(format!("127.0.0.1:{port} is not serving"), "read the logs");
        cluster.wait_to_retry(failure, deadline).await?;
    }
}

#[derive(Serialize)]
struct Ready {
    url: String,
    ring: &'static str,
    endpoints: Vec<String>,
    data_dir: String,
    #[serde(skip)]
    took: Duration,
}

impl Render for Ready {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let Self { url, data_dir, .. } = self;
        let (endpoints, took) = (self.endpoints.join(","), self.took.as_secs_f64());
        writeln!(
            out,
            "ready in {took:.2} s: ring {RING} on {NODES} servers, with logs in {data_dir}\n\
             \nGateway: {url}\n\
             \nThe ring stays up until Ctrl-C. Try, in another terminal:\n\
             \n  export ANNULUS_ENDPOINTS={endpoints}\
             \n  redis-cli -u {url} incr visits\
             \n  annulus lookup {RING} visits\
             \n  annulus node drain {RING} n{NODES}\
             \n  redis-cli -u {url} incr visits"
        )
    }
}
