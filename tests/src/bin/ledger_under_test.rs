//! The ledger's node, and a counter whose transaction is slow. `LEDGER_ID_SECONDS` sets the lifetime of request IDs.

use std::{env, process::ExitCode, thread::sleep, time::Duration};

use annulus_counter::api::{
    Counts, Keys,
    counter_server::{Counter, CounterServer},
};
use annulus_node::{Node, Tags, Txn};
use tonic::{Request, Response, Status};

const HANDLER_TIME: Duration = Duration::from_millis(800);

struct SlowCounter(Tags);

fn count(txn: &Txn) -> Result<u64, Status> {
    Ok(txn.get("tally")?.unwrap_or_default().len() as u64)
}

#[tonic::async_trait]
impl Counter for SlowCounter {
    /// Runs one transaction for each key, which is its tag.
    async fn add(&self, request: Request<Keys>) -> Result<Response<Counts>, Status> {
        let mut counts = Vec::new();
        for tag in request.into_inner().keys {
            let add = self.0.write(tag, |txn| {
                let count = count(txn)? + 1;
                sleep(HANDLER_TIME);
                txn.put("tally", vec![0; count as usize]).map(|()| count)
            });
            counts.push(add.await?);
        }
        Ok(Response::new(Counts { counts }))
    }

    async fn get(&self, request: Request<Keys>) -> Result<Response<Counts>, Status> {
        let counts = vec![
            self.0
                .read(request.into_inner().keys.concat(), count)
                .await?,
        ];
        Ok(Response::new(Counts { counts }))
    }
}

fn main() -> ExitCode {
    let seconds = env::var("LEDGER_ID_SECONDS")
        .ok()
        .and_then(|text| text.parse().ok());
    Node::from_args().run(move |services| {
        annulus_ledger::node::add_to(services, Duration::from_secs(seconds.unwrap_or(86_400)));
        services.add(CounterServer::new(SlowCounter(services.tags())));
    })
}
