//! One node: its storage, its handlers and its start.

use std::path::Path;

use annulus_shard::{
    BoxError, Bytes, Change, Config, Shard, Slot, Storage, Visitor, client::Client,
};
use redb::{Database, ReadableDatabase as _, ReadableTable as _, TableDefinition};
use tokio::net::TcpListener;
use tonic::{Request, Response, Status};

use crate::api::{Counts, Keys, counter_server};
use crate::{file, stop};

type Result<T = ()> = std::result::Result<T, BoxError>;
type Reply = std::result::Result<Response<Counts>, Status>;

const ROWS: TableDefinition<(u32, &[u8]), &[u8]> = TableDefinition::new("rows");
/// No ring has this slot, so it can hold the library's records.
const RECORDS: Slot = Slot(u32::MAX);

/// Rows in one redb file, ordered by slot and key.
pub struct Disk(Database);

impl Disk {
    /// Opens or creates the file, and closes it to other users.
    pub fn open(path: &Path) -> Result<Self> {
        file::create_private(path)?;
        let disk = Self(Database::builder().set_cache_size(32 << 20).create(path)?);
        disk.commit(RECORDS, &[])?; // Creates the table.
        Ok(disk)
    }

    fn get(&self, slot: Slot, key: &[u8]) -> Result<Option<Bytes>> {
        let table = self.0.begin_read()?.open_table(ROWS)?;
        let row = table.get((slot.0, key))?;
        Ok(row.map(|value| Bytes::copy_from_slice(value.value())))
    }

    fn commit(&self, slot: Slot, changes: &[Change]) -> Result {
        let transaction = self.0.begin_write()?;
        let mut table = transaction.open_table(ROWS)?;
        for (key, value) in changes {
            match value {
                Some(value) => table.insert((slot.0, &key[..]), &value[..])?,
                None => table.remove((slot.0, &key[..]))?,
            };
        }
        drop(table);
        Ok(transaction.commit()?)
    }

    fn count(&self, slot: Slot, key: &str) -> Result<u64> {
        let value = self.get(slot, key.as_bytes())?;
        value.map_or(Ok(0), |digits| Ok(str::from_utf8(&digits)?.parse()?))
    }
}

impl Storage for Disk {
    fn scan(&self, slot: Slot, from: &[u8], visit: &mut Visitor<'_>) -> Result {
        let table = self.0.begin_read()?.open_table(ROWS)?;
        for row in table.range((slot.0, from)..(slot.0 + 1, &[][..]))? {
            let (key, value) = row?;
            if visit(key.value().1, value.value()).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn apply(&self, slot: Slot, changes: &[Change]) -> Result {
        self.commit(slot, changes).or_else(file::exit_after)
    }

    fn load_records(&self) -> Result<Option<Bytes>> {
        self.get(RECORDS, b"")
    }

    fn save_records(&self, records: &[u8]) -> Result {
        self.apply(RECORDS, &[(Bytes::new(), Some(records.to_vec().into()))])
    }
}

/// The handlers.
pub struct Counter(pub Shard<Disk>);

#[tonic::async_trait]
impl counter_server::Counter for Counter {
    async fn add(&self, request: Request<Keys>) -> Reply {
        let Keys { keys } = request.into_inner();
        let counts = self.0.write(keys.clone(), move |disk, slot| {
            let (mut counts, mut changes) = (Vec::new(), Vec::new());
            for key in keys {
                let count = disk.count(slot, &key)? + 1;
                changes.push((key.into(), Some(count.to_string().into())));
                counts.push(count);
            }
            disk.apply(slot, &changes)?;
            Ok(Counts { counts })
        });
        Ok(Response::new(counts.await?))
    }

    async fn get(&self, request: Request<Keys>) -> Reply {
        let Keys { keys } = request.into_inner();
        let counts = self.0.read(keys.clone(), move |disk, slot| {
            keys.iter().map(|key| disk.count(slot, key)).collect()
        });
        let counts = counts.await?;
        Ok(Response::new(Counts { counts }))
    }
}

/// Serves the counters in `file` until SIGTERM, as a node of the ring that `client` watches.
pub async fn run(client: Client, config: Config, listener: TcpListener, file: &Path) -> Result {
    let shard = Shard::open(Disk::open(file)?, client, config).await?;
    let service = counter_server::CounterServer::new(Counter(shard.clone()));
    let server = shard.server().add_service(service);
    Ok(server.serve(listener, stop::on_sigterm()?).await?)
}
