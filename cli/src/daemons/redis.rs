//! `annulus redis serve`: the agent beside one Redis-protocol server.

use annulus_redis_cache::{CopyLimits, RedisNode, RedisNodeConfig};

use crate::{
    args::{
        Global,
        redis::{RedisCommand, RedisServeArgs},
    },
    closing::Closing,
    config,
    exit::{Failure, Result},
};

/// Runs `annulus redis ..`.
pub async fn run(global: &Global, command: RedisCommand) -> Result {
    match command {
        RedisCommand::Serve(args) => serve(global, *args).await,
    }
}

/// Runs until a signal comes.
async fn serve(global: &Global, args: RedisServeArgs) -> Result {
    config::loopback_unless(args.insecure, "--listen", args.listen)?;
    let control = global
        .endpoints
        .iter()
        .map(|text| config::endpoint(text, "--endpoints"));
    let advertise = args.advertise.as_deref();
    let config = RedisNodeConfig {
        dir: args.data_dir,
        ring: args.ring,
        node_id: args.node,
        zone: args.zone,
        weight: config::weight(args.weight)?,
        listen: args.listen,
        advertise: advertise
            .map(|text| config::endpoint(text, "--advertise"))
            .transpose()?,
        server: args.server,
        control: control.collect::<Result<_>>()?,
        copy_limits: args.copying.or(CopyLimits::default()),
    };
    let node = RedisNode::start(config).await.map_err(|error| {
        Failure::failed(
            format!("cannot start: {error}"),
            "correct what it names, and start it again",
        )
    })?;
    let mut closing = Closing::listen()?;
    eprintln!("listening on {}", node.local_addr());
    let why = closing.wait(args.until_stdin_closes).await;
    eprintln!("{why}: stopping");
    node.shutdown().await;
    Ok(())
}
