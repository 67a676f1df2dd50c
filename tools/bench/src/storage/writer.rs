//! One background writer that records its acknowledged writes and its longest wait.

use std::time::{Duration, Instant};

use annulus_kv::KvClient;
use tokio::{sync::watch, task::JoinHandle, time::MissedTickBehavior};

use super::data::{Data, Revisions};

/// A prime above any key count, so the writer visits every key before it repeats one. A late duplicate of
/// a retried write therefore cannot undo a newer write.
const STRIDE: usize = 2_654_435_761;

pub struct Writer {
    running: watch::Sender<()>,
    task: JoinHandle<Writes>,
}

#[derive(Default)]
pub struct Writes {
    pub count: usize,
    pub revisions: Revisions,
    /// The highest latency of a write, including its retries.
    pub longest: Duration,
    /// When that write began, from the writer's start.
    pub longest_at: Duration,
}

impl Writer {
    pub fn start(client: &KvClient, data: Data, per_second: u32) -> Self {
        let (client, (running, stopped)) = (client.clone(), watch::channel(()));
        let started = Instant::now();
        let task = tokio::spawn(async move {
            let mut writes = Writes::default();
            let mut pace = tokio::time::interval(Duration::from_secs(1) / per_second);
            pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
            while stopped.has_changed().is_ok() {
                pace.tick().await;
                writes.count += 1;
                let (number, began) = (writes.count * STRIDE % data.keys, Instant::now());
                data.put(&client, number, writes.count).await;
                if began.elapsed() > writes.longest {
                    (writes.longest, writes.longest_at) = (began.elapsed(), began - started);
                }
                writes.revisions.insert(number, writes.count);
            }
            writes
        });
        Self { running, task }
    }

    /// Waits for the write in flight, so that no write has an unknown outcome.
    pub async fn stop(self) -> Writes {
        drop(self.running);
        self.task.await.expect("the writer does not panic")
    }
}
