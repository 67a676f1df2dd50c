//! `annulus dev --postgres`: grows a database from one shard to three, under a load that checks every answer.

mod load;
mod programs;
mod shards;
mod summary;

use std::{
    net::Ipv4Addr,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use annulus_cli_admin::commands::ring::create::bootstrap_request;
use annulus_proto::v1;
use annulus_ring::RingName;
use futures::future::try_join_all;

use self::{
    load::{WRITERS, Writer},
    programs::Programs,
    shards::{Shard, Shards, TENANTS},
    summary::Summary,
};
use super::{
    DemoDir, DevArgs,
    certs::Certs,
    children::Process,
    cluster::{Cluster, START_LIMIT},
    empty::{CHECK_INTERVAL, choose_port},
    plan::GRACE,
};
use crate::{
    admin::ring_view,
    daemons::closing::Closing,
    exit::{Failure, Result},
    input::{Global, values::millis},
    output::render,
    ui::Dashboard,
};

const RING: &str = "shards";
/// How long the ring may take to switch its next slots.
const MOVE_LIMIT: Duration = Duration::from_secs(90);

/// Runs the demo, and with `--serve` keeps its ring up until a signal arrives.
pub async fn run(global: &Global, args: &DevArgs) -> Result {
    let programs = Programs::find()?;
    let port = choose_port(args.port)?;
    let mut closing = Closing::listen()?;
    let mut home = DemoDir::new(args)?;
    let mut cluster = Cluster::without_nodes(global, &home.dir, &[port], Certs::default())?;
    eprintln!(
        "starting three PostgreSQL {} servers, data and logs in {}",
        programs.version,
        home.dir.display()
    );
    // A signal waits for this, because killing initdb would leave its children running.
    let shards = Shards::create(programs, &home.dir).await?;
    let demo = run_demo(global, &mut cluster, &shards, &home.dir);
    let Some(mut result) = closing.unless_signaled(demo).await else {
        cluster.stop().await;
        return Err(Failure::failed("stopped before the end", "run it again"));
    };
    if args.serve && result.is_ok() {
        result = closing
            .unless_signaled(serve(&mut cluster, &shards.all))
            .await
            .unwrap_or(Ok(()));
    }
    cluster.stop().await;
    if result.is_err() {
        home.keep();
    }
    result
}

async fn run_demo(global: &Global, cluster: &mut Cluster, shards: &Shards, dir: &Path) -> Result {
    let ring: RingName = RING.parse().expect("a plain word is a name");
    cluster.start_servers().await?;
    shards.start(cluster).await?;
    bootstrap(cluster, &ring, &shards.all).await?;
    let args = vec![
        "postgres".to_owned(),
        "mover".to_owned(),
        format!("--ring={RING}"),
        // The shards stop with the mover, so it cannot finish a fenced move then.
        "--stop-timeout=1s".to_owned(),
        format!("--tables={}", shards.tables.display()),
        format!("--endpoints={}", cluster.endpoints.join(",")),
    ];
    cluster.add(Process::new("mover", &dir.join("logs"), args))?;
    settle(cluster, &ring).await?;

    eprintln!(
        "{} serves all {TENANTS} tenants; starting {WRITERS} writers",
        shards.all[0].node
    );
    let client = cluster.options.watcher(RING, "annulus dev")?;
    let connect = |number| Writer::connect(number, client.clone(), &shards.all);
    let mut writers = try_join_all((1..=WRITERS).map(connect)).await?;
    let stop = AtomicBool::new(false);
    let growth = async {
        for shard in &shards.all[1..] {
            eprintln!("joining {}", shard.node);
            let request = v1::JoinNodeRequest {
                ring: RING.to_owned(),
                node: shard.node.to_owned(),
                ..Default::default()
            };
            cluster.admin.join_node(request).await?;
            settle(cluster, &ring).await?;
        }
        eprintln!("reading every tenant back");
        stop.store(true, Ordering::Relaxed);
        Ok::<_, Failure>(())
    };
    tokio::try_join!(
        growth,
        try_join_all(writers.iter_mut().map(|writer| writer.run(&stop)))
    )?;
    let summary = Summary::collect(cluster.endpoints.clone(), &shards.all, &writers).await?;
    render::print_item(global.output, &summary)?;
    summary.verdict()
}

/// Creates the ring, declares every shard and gives all slots to the first.
async fn bootstrap(cluster: &mut Cluster, ring: &RingName, shards: &[Shard]) -> Result {
    let deadline = Instant::now() + START_LIMIT;
    let create = v1::CreateRingRequest {
        ring: RING.to_owned(),
        external: true,
        hash: "md5-64".to_owned(),
        grace_ms: Some(millis(GRACE)),
        ..Default::default()
    };
    while let Err(error) = cluster.admin.create_ring(create.clone()).await {
        cluster.wait_to_retry(error, deadline).await?;
    }
    for shard in shards {
        let request = v1::DeclareNodeRequest {
            ring: RING.to_owned(),
            node: shard.node.to_owned(),
            address: shard.address(),
            zone: "z1".to_owned(),
            ..Default::default()
        };
        cluster.admin.declare_node(request).await?;
    }
    let first = shards[0].node.parse().expect("a plain word is a name");
    cluster
        .admin
        .found_ring(bootstrap_request(ring, &[first], &Default::default()))
        .await?;
    Ok(())
}

/// Waits until no change or task is left, and prints the progress.
async fn settle(cluster: &mut Cluster, ring: &RingName) -> Result {
    let (mut switched, mut since) = (0, Instant::now());
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        cluster.check()?;
        let view = ring_view(&cluster.admin, ring).await?;
        let external = view.external.unwrap_or_default();
        if external.move_count == 0 && view.changes.iter().all(|change| !change.is_open()) {
            return Ok(());
        }
        if external.switched_slots > switched {
            (switched, since) = (external.switched_slots, Instant::now());
            eprintln!(
                "  {switched} of {} slots moved",
                switched + external.remaining_slots
            );
        }
        if since.elapsed() > MOVE_LIMIT {
            let error = external
                .moves
                .iter()
                .find_map(|slot_move| slot_move.error.as_deref());
            let message = format!(
                "no slot has moved for {MOVE_LIMIT:?}: {}",
                error.unwrap_or("no task has failed")
            );
            return Err(Failure::failed(message, "read the mover's log"));
        }
    }
}

/// Serves the dashboard and suggests commands. Returns only if a process fails.
async fn serve(cluster: &mut Cluster, shards: &[Shard]) -> Result {
    let listen = (Ipv4Addr::LOCALHOST, 0).into();
    let dashboard = Dashboard::start(&cluster.options, listen, Default::default()).await?;
    let urls = Vec::from_iter(
        shards
            .iter()
            .map(|shard| format!("{}={}", shard.node, shard.url("app"))),
    );
    eprintln!(
        "\nDashboard: {}\n\
         \nThe ring stays up until Ctrl-C. Try, in another terminal:\n\
         \n  export ANNULUS_ENDPOINTS={}\
         \n  {}\
         \n  annulus lookup {RING} 42    # only this owner answers the next line\
         \n  psql $db1 -c 'SELECT annulus.enter(annulus.slot(42)); SELECT * FROM accounts WHERE tenant_id = 42'\
         \n  annulus node drain {RING} db3\n",
        dashboard.url,
        cluster.endpoints.join(","),
        urls.join("\n  ")
    );
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        cluster.check()?;
    }
}
