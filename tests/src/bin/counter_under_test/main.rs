//! The example's node, which ends with its test: `counter_under_test ENDPOINTS RING NAME ADDRESS FILE [WORD]`.
//! The word is `cut-off`, or names a later release: `reads-both` or `writes-new`.

mod releases;

use annulus_client::Client;
use annulus_shard::{BoxError, Config};
use tokio::{io, net::TcpListener};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, ring, name, address, file, rest @ ..] = &args[..] else {
        return Err("expected ENDPOINTS RING NAME ADDRESS FILE".into());
    };
    let client = Client::builder(ring)
        .endpoints(endpoints.split(','))
        .connect_lazy()?;
    let (mut config, listener) = (
        Config::new(name.parse()?),
        TcpListener::bind(address).await?,
    );
    let has = |word: &str| rest.iter().any(|found| found == word);
    config.serve_by_records = has("cut-off");
    tokio::spawn(async {
        let _ = io::copy(&mut io::stdin(), &mut io::sink()).await;
        std::process::exit(0);
    });
    let ended = match has("reads-both") || has("writes-new") {
        true => releases::run(client, config, listener, file.as_ref(), has("writes-new")).await,
        false => annulus_counter::node::run(client, config, listener, file.as_ref()).await,
    };
    // The runtime would wait for standard input.
    std::process::exit(
        ended
            .inspect_err(|error| eprintln!("{error}"))
            .map_or(1, |()| 0),
    )
}
