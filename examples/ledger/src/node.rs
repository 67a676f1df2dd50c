//! The service. Each tenant is a tag, with the keys `balance/ACCOUNT`, `entry/NUMBER`, `id/ID`, `count` and `expired`.

use std::{
    process::ExitCode,
    time::{Duration, UNIX_EPOCH},
};

use annulus_node::{Bytes, Node, Services, Tags, Txn};
use prost::Message;
use tonic::{Request, Response, Status};

use crate::api::{ledger_server::LedgerServer, *};

type Result<T> = std::result::Result<T, Status>;
type Reply<T> = Result<Response<T>>;

/// The account that issues money.
pub const BANK: &str = "bank";

/// Runs a node, which remembers each request ID for at least `id_lifetime`.
pub fn run(id_lifetime: Duration) -> ExitCode {
    Node::from_args().run(move |services| add_to(services, id_lifetime))
}

/// Adds the service, and the job that expires its IDs.
pub fn add_to(services: &mut Services, id_lifetime: Duration) {
    services.add(LedgerServer::new(Ledger(services.tags())));
    services.reflect(include_bytes!("generated/descriptors.bin"));
    services.every(id_lifetime / 24, move |tags| async move {
        let (mut tenants, before) = (tags.owned_tags(), now() - id_lifetime.as_secs());
        while let Some(tenant) = tenants.next().await {
            // A tenant that fails is left for the next round.
            while let Ok(1..) = tags.write(&tenant, move |txn| expire(txn, before)).await {}
        }
        Ok(())
    });
}

struct Ledger(Tags);

#[tonic::async_trait]
impl ledger_server::Ledger for Ledger {
    async fn transfer(&self, request: Request<TransferRequest>) -> Reply<Entry> {
        let request = request.into_inner();
        let tenant = request.tenant.clone();
        let entry = self.0.write(tenant, |txn| transfer(txn, request)).await?;
        Ok(Response::new(entry))
    }

    async fn statement(&self, request: Request<StatementRequest>) -> Reply<StatementResponse> {
        let StatementRequest { tenant, from } = request.into_inner();
        let statement = self.0.read(tenant, move |txn| {
            let balances = balances(txn)?.into_iter().collect();
            let entries = entries(txn, from, 1_000)?;
            Ok(StatementResponse { balances, entries })
        });
        Ok(Response::new(statement.await?))
    }

    async fn total(&self, request: Request<TotalRequest>) -> Reply<TotalResponse> {
        let sums = self.0.read_slots(request.metadata(), |txn| {
            let held = balances(txn)?.into_iter().filter(|(name, _)| name != BANK);
            Ok(held.map(|(_, balance)| balance).sum::<i64>())
        });
        Ok(sums.await?.map(|sums| TotalResponse {
            amount: sums.iter().sum(),
        }))
    }
}

fn transfer(txn: &mut Txn, request: TransferRequest) -> Result<Entry> {
    let id = format!("id/{}", request.id);
    if let Some(number) = txn.get(&id)? {
        let first: Entry = load(txn, &entry_key(decode(number)?))?;
        let is_same = first.transfer == Some(request);
        let taken = || Status::already_exists("another transfer has this ID");
        return is_same.then_some(first).ok_or_else(taken);
    }
    let [from, to] = [&request.from, &request.to].map(|name| format!("balance/{name}"));
    let amount = i64::from(request.amount);
    let entry = Entry {
        number: load::<u64>(txn, "count")? + 1,
        is_declined: request.from != BANK && load::<i64>(txn, &from)? < amount,
        unix_seconds: now(),
        transfer: Some(request),
    };
    if !entry.is_declined {
        txn.put(&from, (load::<i64>(txn, &from)? - amount).encode_to_vec())?;
        txn.put(&to, (load::<i64>(txn, &to)? + amount).encode_to_vec())?;
    }
    txn.put(entry_key(entry.number), entry.encode_to_vec())?;
    txn.put(id, entry.number.encode_to_vec())?;
    txn.put("count", entry.number.encode_to_vec())?;
    Ok(entry)
}

/// Forgets the oldest IDs from before a time, and returns their number.
fn expire(txn: &mut Txn, before: u64) -> Result<usize> {
    let next = entries(txn, load::<u64>(txn, "expired")? + 1, 100)?;
    let is_old = |entry: &&Entry| entry.unix_seconds < before;
    let old: Vec<&Entry> = next.iter().take_while(is_old).collect();
    for entry in &old {
        let id = entry.transfer.as_ref().map_or("", |transfer| &transfer.id);
        txn.delete(format!("id/{id}"))?;
        txn.put("expired", entry.number.encode_to_vec())?;
    }
    Ok(old.len())
}

fn balances(txn: &Txn) -> Result<Vec<(String, i64)>> {
    let name = |key: &[u8]| String::from_utf8_lossy(&key["balance/".len()..]).into_owned();
    let listed = txn.list("balance/", "", usize::MAX)?.into_iter();
    listed
        .map(|(key, value)| Ok((name(&key), decode(value)?)))
        .collect()
}

fn entries(txn: &Txn, from: u64, limit: usize) -> Result<Vec<Entry>> {
    let listed = txn.list("entry/", entry_key(from), limit)?;
    listed.into_iter().map(|(_, value)| decode(value)).collect()
}

/// Padded, so that the keys sort like the numbers.
fn entry_key(number: u64) -> String {
    format!("entry/{number:020}")
}

/// A key that does not exist reads as zero.
fn load<M: Message + Default>(txn: &Txn, key: &str) -> Result<M> {
    decode(txn.get(key)?.unwrap_or_default())
}

fn decode<M: Message + Default>(value: Bytes) -> Result<M> {
    M::decode(value).map_err(|error| Status::data_loss(error.to_string()))
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
