//! What the forwarding layer adds to a call, what the moves of `annulus-shard` cost on the counter example, and
//! how its node fares in an overload.

mod layer;
mod moves;
mod overload;

use annulus_client::Client;
use annulus_shard::Config;
use tokio::{io, net::TcpListener, runtime::Runtime};

use crate::report::Report;

/// The subcommand that runs one unthrottled node.
pub const NODE: &str = "shard-node";
const RING: &str = "counters";

pub fn measure(report: &mut Report, quick: bool) {
    let runtime = Runtime::new().expect("a runtime");
    if report.wants("layer") {
        runtime.block_on(layer::measure(report, quick));
    }
    if report.wants("move") {
        runtime.block_on(moves::measure(report, quick));
    }
    if report.wants("overload") {
        runtime.block_on(overload::measure(report, quick));
    }
}

/// Takes `ENDPOINTS NAME ADDRESS FILE TRUST_NAMED_KEYS`, and ends when standard input closes.
pub fn serve(mut arguments: impl Iterator<Item = String>) {
    let [endpoints, name, address, file, trusts] =
        [(); 5].map(|()| arguments.next().expect("five arguments"));
    Runtime::new().expect("a runtime").block_on(async {
        let client = Client::builder(RING).endpoints(endpoints.split(','));
        let client = client.connect_lazy().expect("valid endpoints");
        let mut config = Config::new(name.parse().expect("a name"));
        config.move_bytes_per_second = None;
        config.trust_named_keys = trusts.parse().expect("true or false");
        let listener = TcpListener::bind(address).await.expect("a free port");
        let (mut input, mut sink) = (io::stdin(), io::sink());
        tokio::select! {
            ended = annulus_counter::node::run(client, config, listener, file.as_ref()) => eprintln!("{ended:?}"),
            _ = io::copy(&mut input, &mut sink) => {}
        }
        std::process::exit(0)
    })
}

/// A figure of a process's memory, by its name in Linux's status file.
fn memory_mb(pid: u32, field: &str) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a running process");
    let found = status
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"));
    let kilobytes: f64 = found.expect(field).trim().parse().expect("a number");
    kilobytes * 1.024e-3
}
