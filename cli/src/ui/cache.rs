//! Shares answers among browser tabs. Only requests trigger refreshes, so an idle dashboard makes no calls.

use std::{collections::HashMap, hash::Hash, sync::Arc, time::Duration};

use parking_lot::Mutex;
use serde_json::json;
use tokio::{sync::watch, time::Instant};

/// Limits both the stored answers and the concurrent refreshes.
const CAPACITY: usize = 128;
/// How long a refresh may delay a request that could get the previous answer.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The result of a query. If both fields are set, the data is stale.
#[derive(Clone, Debug, Default)]
pub struct Answer {
    /// JSON text and the time it was fetched.
    pub data: Option<(Arc<str>, Instant)>,
    pub error: Option<String>,
}

impl Answer {
    /// Data that was just fetched.
    pub fn fresh(json: String) -> Self {
        Self {
            data: Some((json.into(), Instant::now())),
            error: None,
        }
    }

    /// An error without data.
    pub fn error(message: impl Into<String>) -> Self {
        Self::default().with_error(message)
    }

    /// Marks the data as stale.
    pub fn with_error(self, message: impl Into<String>) -> Self {
        Self {
            error: Some(message.into()),
            ..self
        }
    }

    /// The response body.
    pub fn json(&self) -> String {
        let (data, age_ms) = match &self.data {
            Some((data, fetched)) => (&**data, fetched.elapsed().as_millis()),
            None => ("null", 0),
        };
        let error = json!(self.error);
        format!(r#"{{"data":{data},"error":{error},"age_ms":{age_ms}}}"#)
    }
}

/// One refresh. Its task holds the sender, so a closed channel means that it has ended.
#[derive(Clone)]
struct Entry {
    started: Instant,
    /// The latest answer and the time it was stored.
    latest: watch::Receiver<Option<(Answer, Instant)>>,
}

impl Entry {
    fn is_idle(&self) -> bool {
        self.latest.has_changed().is_err()
    }

    fn needs_refresh(&self, interval: Duration) -> bool {
        self.is_idle()
            && self
                .latest
                .borrow()
                .as_ref()
                .is_none_or(|(_, stored)| stored.elapsed() >= interval)
    }

    fn answer(&self) -> Option<Answer> {
        self.latest.borrow().clone().map(|(answer, _)| answer)
    }
}

/// The latest answer for each key.
pub struct Cache<K>(Mutex<HashMap<K, Entry>>);

impl<K: Clone + Eq + Hash> Cache<K> {
    pub fn new() -> Self {
        Self(Mutex::default())
    }

    /// Returns the answer for `key`. If it is older than `interval`, `refresh` computes a new one from
    /// it, in a task that outlives the request.
    pub async fn get<F>(
        &self,
        key: K,
        interval: Duration,
        refresh: impl FnOnce(Answer) -> F,
    ) -> Answer
    where
        F: Future<Output = Answer> + Send + 'static,
    {
        let Some(mut entry) = self.entry(key, interval, refresh) else {
            return Answer::error("too many queries are running; try again");
        };
        let has_answer = entry.answer().is_some();
        tokio::select! {
            _ = entry.latest.changed() => {}
            () = tokio::time::sleep_until(entry.started + MAX_WAIT), if has_answer => {}
        }
        entry
            .answer()
            .unwrap_or_else(|| Answer::error("the query failed; see the dashboard's log"))
    }

    /// Returns the key's entry, and starts a refresh if its answer is too old.
    /// Returns `None` if the cache is full of running refreshes.
    fn entry<F>(
        &self,
        key: K,
        interval: Duration,
        refresh: impl FnOnce(Answer) -> F,
    ) -> Option<Entry>
    where
        F: Future<Output = Answer> + Send + 'static,
    {
        let mut entries = self.0.lock();
        let previous = match entries.get(&key) {
            Some(entry) if !entry.needs_refresh(interval) => return Some(entry.clone()),
            Some(entry) => entry.latest.borrow().clone(),
            None => None,
        };
        if entries.len() >= CAPACITY && !entries.contains_key(&key) {
            let idle = entries.iter().filter(|(_, entry)| entry.is_idle());
            let oldest = idle.min_by_key(|(_, entry)| entry.started)?.0.clone();
            entries.remove(&oldest);
        }
        let (sender, latest) = watch::channel(previous);
        let entry = Entry {
            started: Instant::now(),
            latest,
        };
        let next = refresh(entry.answer().unwrap_or_default());
        tokio::spawn(async move {
            let answer = next.await;
            sender.send_replace(Some((answer, Instant::now())));
        });
        entries.insert(key, entry.clone());
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::future::join_all;

    use super::*;

    async fn get(
        cache: &Cache<usize>,
        key: usize,
        interval: Duration,
        next: usize,
    ) -> Option<usize> {
        let answer = cache
            .get(key, interval, |_| ready(Answer::fresh(next.to_string())))
            .await;
        answer.data?.0.parse().ok()
    }

    #[tokio::test]
    async fn requests_share_one_refresh_until_it_expires() {
        let cache = Cache::new();
        let answers = join_all((1..=3).map(|next| get(&cache, 0, Duration::ZERO, next))).await;
        assert_eq!(answers, [Some(1); 3]);
        assert_eq!(get(&cache, 0, Duration::MAX, 4).await, Some(1));
        assert_eq!(get(&cache, 0, Duration::ZERO, 5).await, Some(5));
    }

    #[tokio::test]
    async fn a_hung_refresh_yields_the_previous_answer_with_its_age() {
        let cache = Cache::new();
        get(&cache, 0, Duration::ZERO, 1).await;
        let answer = cache.get(0, Duration::ZERO, |_| pending()).await;
        let (data, fetched) = answer.data.expect("data");
        assert_eq!(&*data, "1");
        assert!(fetched.elapsed() >= MAX_WAIT);
    }

    #[tokio::test]
    async fn cached_answers_and_running_refreshes_are_bounded() {
        let cache = Cache::new();
        for key in 0..2 * CAPACITY {
            assert_eq!(get(&cache, key, Duration::MAX, key).await, Some(key));
        }
        assert_eq!(cache.0.lock().len(), CAPACITY);
        let running =
            (0..2 * CAPACITY).filter_map(|key| cache.entry(key, Duration::ZERO, |_| pending()));
        assert_eq!(running.count(), CAPACITY);
    }
}
