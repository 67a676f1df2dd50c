//! A request's body, of which a refused call leaves some or all unread.

use std::{sync::Arc, time::Duration};

use axum::body::{Body, HttpBody as _};
use http_body_util::BodyExt as _;
use tokio::sync::{Mutex, MutexGuard};

const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_DISCARDED_BYTES: u64 = 64 << 20;

#[derive(Clone)]
pub(super) struct SharedBody(Arc<Mutex<Body>>);

impl SharedBody {
    pub(super) fn new(body: Body) -> Self {
        Self(Arc::new(Mutex::new(body)))
    }

    pub(super) async fn lock(&self) -> MutexGuard<'_, Body> {
        self.0.lock().await
    }

    /// Drops what the client is still sending, and returns whether that has ended. Many clients report a broken
    /// connection instead of a response that arrives before they have finished.
    pub(super) async fn discard(&self) -> bool {
        let discard = async {
            let (mut body, mut discarded) = (self.lock().await, 0);
            while body.size_hint().lower().saturating_add(discarded) <= MAX_DISCARDED_BYTES {
                match body.frame().await {
                    Some(Ok(frame)) => {
                        discarded += frame.data_ref().map_or(0, |data| data.len() as u64)
                    }
                    Some(Err(_)) => return false,
                    None => return true,
                }
            }
            false
        };
        tokio::time::timeout(DISCARD_TIMEOUT, discard)
            .await
            .unwrap_or(false)
    }
}
