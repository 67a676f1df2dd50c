//! Two later releases of the example, which change its row format from `7` to `count=7` as the manual describes.

use std::{ops::ControlFlow, path::Path};

use annulus_client::Client;
use annulus_counter::{
    api::{Counts, Keys, counter_server},
    node::Disk,
    stop,
};
use annulus_shard::{BoxError, Config, Shard, Slot, Storage as _};
use tokio::net::TcpListener;
use tonic::{Request, Response, Status};

const NEW_PREFIX: &str = "count=";

struct Counter {
    shard: Shard<Disk>,
    prefix: &'static str,
}

/// The sum of the counters in `slot`, or the one of `key`. Reads both formats.
fn sum(disk: &Disk, slot: Slot, key: Option<&str>) -> Result<u64, BoxError> {
    let mut values = Vec::new();
    disk.scan(slot, key.unwrap_or("").as_bytes(), &mut |found, value| {
        if key.is_some_and(|key| key.as_bytes() != found) {
            return ControlFlow::Break(());
        }
        values.push(value.to_vec());
        ControlFlow::Continue(())
    })?;
    let count = |value: &Vec<u8>| -> Result<u64, BoxError> {
        Ok(str::from_utf8(value)?
            .trim_start_matches(NEW_PREFIX)
            .parse()?)
    };
    values.iter().map(count).sum()
}

#[tonic::async_trait]
impl counter_server::Counter for Counter {
    async fn add(&self, request: Request<Keys>) -> Result<Response<Counts>, Status> {
        let (Keys { keys }, prefix) = (request.into_inner(), self.prefix);
        let counts = self.shard.write(keys.clone(), move |disk, slot| {
            let (mut counts, mut changes) = (Vec::new(), Vec::new());
            for key in keys {
                let count = sum(disk, slot, Some(&key))? + 1;
                changes.push((key.into(), Some(format!("{prefix}{count}").into())));
                counts.push(count);
            }
            disk.apply(slot, &changes)?;
            Ok(Counts { counts })
        });
        Ok(Response::new(counts.await?))
    }

    /// Without keys, returns the sum of each slot that the caller asks for.
    async fn get(&self, request: Request<Keys>) -> Result<Response<Counts>, Status> {
        let keys = request.get_ref().keys.clone();
        if keys.is_empty() {
            let sums = self
                .shard
                .read_slots(request.metadata(), |disk, slot| sum(disk, slot, None));
            return Ok(sums.await?.map(|counts| Counts { counts }));
        }
        let counts = self.shard.read(keys.clone(), move |disk, slot| {
            keys.iter().map(|key| sum(disk, slot, Some(key))).collect()
        });
        let counts = counts.await?;
        Ok(Response::new(Counts { counts }))
    }
}

pub async fn run(
    client: Client,
    config: Config,
    listener: TcpListener,
    file: &Path,
    writes_new: bool,
) -> Result<(), BoxError> {
    let shard = Shard::open(Disk::open(file)?, client, config).await?;
    let prefix = if writes_new { NEW_PREFIX } else { "" };
    let server = shard.server();
    let service = counter_server::CounterServer::new(Counter { shard, prefix });
    let server = server.add_service(service);
    Ok(server.serve(listener, stop::on_sigterm()?).await?)
}
