//! `annulus relay`: serves the control plane's watch streams again.

use annulus_relay::{Config, Relay};

use crate::{
    args::{Global, RelayArgs},
    closing::Closing,
    config,
    exit::{Failure, Result},
};

/// Runs `annulus relay` until a signal comes.
pub async fn run(global: &Global, args: RelayArgs) -> Result {
    if !args.listen.ip().is_loopback() && !args.insecure {
        return Err(Failure::usage(
            format!(
                "{} can be reached by others, and nothing is encrypted or authenticated",
                args.listen
            ),
            "listen on a loopback address, or say --insecure",
        ));
    }
    let upstream = if args.upstream.is_empty() {
        &global.endpoints
    } else {
        &args.upstream
    };
    let upstream = upstream
        .iter()
        .map(|text| config::endpoint(text, "--upstream"));
    let mut config = Config::new(upstream.collect::<Result<_>>()?, args.listen);
    config.rings = args.rings;
    config.cache_dir = args.cache_dir;
    config.metrics_listen = args.metrics;
    config.streams.streams = args.watch_streams;
    config.streams.streams_per_address = args.watch_streams_per_address;
    let mut relay = Relay::start(config).await.map_err(|error| {
        Failure::failed(
            format!("cannot start: {error}"),
            "correct what it names, and start it again",
        )
    })?;
    let mut closing = Closing::listen()?;
    eprintln!("listening on {}", relay.local_addr());
    let why = tokio::select! {
        why = closing.wait(args.until_stdin_closes) => why,
        () = relay.ended() => {
            return Err(Failure::failed("it serves no more", "start it again; it has nothing to lose"));
        }
    };
    eprintln!("{why}: stopping");
    relay.shutdown().await;
    Ok(())
}
