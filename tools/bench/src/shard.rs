//! What the forwarding layer adds to a call, and what the moves of `annulus-shard` cost on the counter example.

mod layer;
mod moves;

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
}

/// Takes `ENDPOINTS NAME ADDRESS FILE`, and ends when standard input closes.
pub fn serve(mut arguments: impl Iterator<Item = String>) {
    let [endpoints, name, address, file] =
        [(); 4].map(|()| arguments.next().expect("four arguments"));
    Runtime::new().expect("a runtime").block_on(async {
        let client = Client::builder(RING).endpoints(endpoints.split(','));
        let client = client.connect_lazy().expect("valid endpoints");
        let mut config = Config::new(name.parse().expect("a name"));
        config.move_bytes_per_second = None;
        config.trust_named_keys = true;
        let listener = TcpListener::bind(address).await.expect("a free port");
        let (mut input, mut sink) = (io::stdin(), io::sink());
        tokio::select! {
            ended = annulus_counter::node::run(client, config, listener, file.as_ref()) => eprintln!("{ended:?}"),
            _ = io::copy(&mut input, &mut sink) => {}
        }
        std::process::exit(0)
    })
}
