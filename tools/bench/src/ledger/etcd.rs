//! The same work on etcd, through its leader. A transfer reads its keys in one call, and commits in a `Txn` that compares
//! their revisions. After a conflict, that `Txn` returns the keys again, which saves the next read.

use std::{path::Path, time::Duration};

use annulus_ledger::api::{Entry, TransferRequest};
use annulus_tests::process::cpu_time_of;
use bytes::Bytes;
use prost::Message;
use tokio::process::Child;
use tonic::transport::Channel;

use super::{System, VALUE};
use crate::{
    crowd::channel,
    etcd::{self, Put, unary},
};

/// `Compare.target` for the revision of a key's last change.
const MOD_REVISION: i32 = 2;

#[derive(Clone, Message)]
struct Range {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

#[derive(Message)]
struct Ranged {
    #[prost(message, optional, tag = "2")]
    found: Option<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

#[derive(Message)]
struct Txn {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<Operation>,
    #[prost(message, repeated, tag = "3")]
    failure: Vec<Operation>,
}

#[derive(Message)]
struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "bytes", tag = "3")]
    key: Bytes,
    #[prost(int64, optional, tag = "6")]
    mod_revision: Option<i64>,
}

#[derive(Clone, Message)]
struct Operation {
    #[prost(message, optional, tag = "1")]
    range: Option<Range>,
    #[prost(message, optional, tag = "2")]
    put: Option<Put>,
}

#[derive(Message)]
struct TxnResult {
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    responses: Vec<OperationResult>,
}

#[derive(Message)]
struct OperationResult {
    #[prost(message, optional, tag = "1")]
    range: Option<Ranged>,
}

pub struct Etcd {
    servers: Vec<Child>,
    leader: Channel,
}

impl Etcd {
    pub async fn start(dir: &Path) -> Option<Self> {
        if !etcd::is_installed() {
            return None;
        }
        let (servers, endpoints) = etcd::start(dir, &[], None);
        let mut channels: Vec<Channel> = endpoints.iter().map(|at| channel(at)).collect();
        let leader = channels.swap_remove(etcd::leader(&channels).await);
        Some(Self { servers, leader })
    }

    async fn txn(&self, txn: Txn) -> TxnResult {
        unary(&self.leader, "/etcdserverpb.KV/Txn", txn)
            .await
            .expect("a transaction")
    }
}

impl System for Etcd {
    async fn transfer(&self, transfer: TransferRequest) {
        let key = |name: &str| Bytes::from(format!("{}/{name}", transfer.tenant));
        let [id, from, to] = [
            ("id", &transfer.id),
            ("balance", &transfer.from),
            ("balance", &transfer.to),
        ]
        .map(|(kind, name)| key(&format!("{kind}/{name}")));
        let keys = [id, from, to, key("count")];
        let read = |key: &Bytes| Operation {
            range: Some(Range { key: key.clone() }),
            put: None,
        };
        let reads: Vec<Operation> = keys.iter().map(read).collect();
        let mut result = self
            .txn(Txn {
                success: reads.clone(),
                ..Txn::default()
            })
            .await;
        loop {
            let found = result
                .responses
                .into_iter()
                .map(|read| read.range.and_then(|range| range.found).unwrap_or_default());
            let found: Vec<KeyValue> = found.collect();
            let number = |at: usize| i64::decode(found[at].value.clone()).expect("a number");
            let (amount, count) = (i64::from(transfer.amount), number(3) + 1);
            let entry = Entry {
                number: count as u64,
                transfer: Some(transfer.clone()),
                is_declined: false,
                unix_seconds: 1_800_000_000,
            };
            let values = [count, number(1) - amount, number(2) + amount, count]
                .map(|value| value.encode_to_vec());
            let puts = keys
                .iter()
                .cloned()
                .zip(values)
                .chain([(key(&format!("entry/{count:020}")), entry.encode_to_vec())]);
            let compare = keys.iter().zip(&found).map(|(key, found)| Compare {
                target: MOD_REVISION,
                key: key.clone(),
                mod_revision: Some(found.mod_revision),
            });
            let put = |(key, value): (Bytes, Vec<u8>)| Operation {
                range: None,
                put: Some(Put {
                    key,
                    value: value.into(),
                }),
            };
            let txn = Txn {
                compare: compare.collect(),
                success: puts.map(put).collect(),
                failure: reads.clone(),
            };
            result = self.txn(txn).await;
            if result.succeeded {
                return;
            }
        }
    }

    async fn put(&self, key: String) {
        let put = Put {
            key: key.into(),
            value: Bytes::from_static(&VALUE),
        };
        let () = unary(&self.leader, "/etcdserverpb.KV/Put", put)
            .await
            .expect("a commit");
    }

    async fn get(&self, key: String) {
        let read = unary(
            &self.leader,
            "/etcdserverpb.KV/Range",
            Range { key: key.into() },
        );
        let read: Ranged = read.await.expect("a read");
        assert!(read.found.is_some());
    }

    fn cpu(&self) -> Duration {
        self.servers
            .iter()
            .map(|server| cpu_time_of(server.id().expect("etcd is running")))
            .sum()
    }
}
