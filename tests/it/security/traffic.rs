//! Background lookups and writes.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use annulus_client::Client;
use annulus_kv::KvClient;
use annulus_tests::{cluster::STARTUP_TIMEOUT, wait::until_true};
use tokio::{task::JoinSet, time::sleep};

const INTERVAL: Duration = Duration::from_millis(20);

/// Looks up keys until dropped.
pub struct Lookups(JoinSet<()>);

impl Lookups {
    pub fn start(client: Client) -> Self {
        Self(JoinSet::from_iter([async move {
            loop {
                client
                    .lookup(&fastrand::u64(..).to_be_bytes())
                    .expect("lookups never fail");
                sleep(INTERVAL).await;
            }
        }]))
    }

    pub fn check(mut self) {
        let ended = self.0.try_join_next();
        assert!(ended.is_none(), "{ended:?}");
    }
}

/// Writes distinct keys. Unlike a `Load`, it can share a ring and be verified by another client.
pub struct Writer {
    acknowledged: Arc<Mutex<Vec<[u8; 8]>>>,
    lookups: Lookups,
    _task: JoinSet<()>,
}

impl Writer {
    pub fn start(client: Client) -> Self {
        let acknowledged = Arc::new(Mutex::new(Vec::new()));
        let (kv, keys) = (KvClient::new(client.clone()), acknowledged.clone());
        let write = async move {
            loop {
                let key = fastrand::u64(..).to_be_bytes();
                match kv.put(&key, key.to_vec()).await {
                    Ok(_) => keys.lock().expect("not poisoned").push(key),
                    Err(error) => println!("unacknowledged write: {error}"),
                }
                sleep(INTERVAL).await;
            }
        };
        Self {
            acknowledged,
            lookups: Lookups::start(client),
            _task: JoinSet::from_iter([write]),
        }
    }

    fn keys(&self) -> Vec<[u8; 8]> {
        self.acknowledged.lock().expect("not poisoned").clone()
    }

    /// Waits for more acknowledged writes.
    pub async fn progresses(&self) {
        let goal = self.keys().len() + 5;
        until_true(STARTUP_TIMEOUT, "more writes", || self.keys().len() >= goal).await;
    }

    /// Returns the acknowledged keys, after checking that no lookup failed.
    pub fn stop(self) -> Vec<[u8; 8]> {
        let keys = self.keys();
        self.lookups.check();
        keys
    }
}

pub async fn read_back(client: Client, keys: &[[u8; 8]]) {
    let kv = KvClient::new(client);
    for key in keys {
        let found = kv.get(key).await.expect("a read");
        assert_eq!(found.value.as_deref(), Some(&key[..]), "lost a write");
    }
}
