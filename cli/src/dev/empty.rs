//! `annulus dev --empty`: a control plane without rings, to develop against.
//!
//! It has one server, which needs no election at the start and no leadership transfer at the end.

use std::{
    io::{self, Write},
    net::Ipv4Addr,
    path::Path,
    time::{Duration, Instant},
};

use serde::Serialize;

use super::{
    DemoDir, DevArgs,
    certs::Certs,
    children::free_ports,
    cluster::{Cluster, DEFAULT_PORTS},
};
use crate::{
    daemons::closing::Closing,
    exit::{Failure, Result},
    input::Global,
    output::render::{self, Render},
    ui::Dashboard,
};

/// How often the server's process is checked.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Runs the server until a signal arrives.
pub async fn run(global: &Global, args: &DevArgs) -> Result {
    let port = choose_port(args.port)?;
    let mut closing = Closing::listen()?;
    let mut home = DemoDir::new(args)?;
    let mut cluster = Cluster::without_nodes(global, &home.dir, &[port], Certs::default())?;
    let needs_export = port != DEFAULT_PORTS[0] || global.endpoints_given;
    let result = tokio::select! {
        // Ctrl-C also reaches the server, whose exit is then no failure.
        biased;
        why = closing.wait(false) => {
            eprintln!("{why}: stopping");
            Ok(())
        }
        result = serve(global, &mut cluster, &home.dir, needs_export) => result,
    };
    cluster.stop().await;
    if result.is_err() {
        home.keep();
    }
    result
}

/// The server's port. The default one is used only if no default endpoint leads to another cluster.
pub fn choose_port(asked: Option<u16>) -> Result<u16> {
    match asked {
        Some(port) if free_ports(1, &[port])? == [port] => Ok(port),
        Some(port) => Err(Failure::failed(
            format!("cannot listen on 127.0.0.1:{port}"),
            "choose another --port; `ss -ltnp` shows the ports in use",
        )),
        None if free_ports(DEFAULT_PORTS.len(), &DEFAULT_PORTS)? == DEFAULT_PORTS => {
            Ok(DEFAULT_PORTS[0])
        }
        None => {
            eprintln!("note: a default endpoint is in use, so this cluster gets another port");
            Ok(free_ports(1, &[])?[0])
        }
    }
}

/// Starts the server and the dashboard. Returns only if something fails.
async fn serve(global: &Global, cluster: &mut Cluster, dir: &Path, needs_export: bool) -> Result {
    let start = Instant::now();
    let cluster_id = cluster.start_servers().await?;
    let listen = (Ipv4Addr::LOCALHOST, 0).into();
    let dashboard = Dashboard::start(&cluster.options, listen, Default::default()).await?;
    let ready = Ready {
        endpoints: cluster.endpoints.clone(),
        cluster_id,
        dashboard: dashboard.url.clone(),
        data_dir: dir.display().to_string(),
        took: start.elapsed(),
        needs_export,
    };
    render::print_item(global.output, &ready)?;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        cluster.check()?;
    }
}

#[derive(Serialize)]
struct Ready {
    endpoints: Vec<String>,
    cluster_id: String,
    dashboard: String,
    data_dir: String,
    #[serde(skip)]
    took: Duration,
    #[serde(skip)]
    needs_export: bool,
}

impl Render for Ready {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let (endpoints, took) = (self.endpoints.join(","), self.took.as_secs_f64());
        writeln!(out, "ready in {took:.2} s: one server at {endpoints}")?;
        writeln!(out, "data and logs in {}", self.data_dir)?;
        writeln!(out, "\nDashboard: {}", self.dashboard)?;
        writeln!(
            out,
            "\nThe cluster stays up until Ctrl-C. Try, in another terminal:\n"
        )?;
        if self.needs_export {
            writeln!(out, "  export ANNULUS_ENDPOINTS={endpoints}")?;
        }
        writeln!(
            out,
            "  annulus ring create users --rf 1\
             \n  annulus kv serve --ring users --node n1 --zone z1 --listen 127.0.0.1:7101 \
             --data-dir \"$(mktemp -d)\" &\
             \n  until annulus ring bootstrap users n1 2> /dev/null; do sleep 1; done\
             \n  annulus lookup users greeting\
             \n  annulus status\
             \n\nTo put your own service on a ring, see `annulus agent --help`."
        )
    }
}
