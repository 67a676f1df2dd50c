//! The example's three programs, for a cluster of your own.

use std::{env, process::ExitCode};

use annulus_counter::{
    node,
    ops::Ops,
    subscriber::{self, Counters},
};
use annulus_shard::{
    BoxError, Config,
    client::{AdminClient, Client},
};
use tokio::net::TcpListener;

const USAGE: &str = "usage: counter ENDPOINTS RING COMMAND
  node NAME ADDRESS FILE          serve counters; off loopback, add --insecure
  join NAME ADDRESS | drain NAME  change the ring
  add KEY | get KEY | watch       use it";

#[tokio::main]
async fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match run(&args).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: &[&str]) -> Result<(), BoxError> {
    let [endpoints, ring, command @ ..] = args else {
        return Err(USAGE.into());
    };
    let client = || {
        Client::builder(ring)
            .endpoints(endpoints.split(','))
            .connect_lazy()
    };
    let ops = Ops {
        admin: AdminClient::new(endpoints.split(','))?,
        ring: (*ring).to_owned(),
    };
    match command {
        ["node", name, address, file, flags @ ..] if matches!(flags, [] | ["--insecure"]) => {
            let mut config = Config::new(name.parse()?);
            config.insecure = !flags.is_empty();
            let listener = TcpListener::bind(address).await?;
            node::run(client()?, config, listener, file.as_ref()).await?;
        }
        ["join", name, address] => ops.join(name, address).await?,
        ["drain", name] => ops.drain(name).await?,
        ["add", key] => println!("{}", Counters::new(client()?).add(key).await?),
        ["get", key] => println!("{}", Counters::new(client()?).get(key).await?),
        ["watch"] => subscriber::print_members(client()?).await,
        _ => return Err(USAGE.into()),
    }
    Ok(())
}
