//! Compares this node's clock with a source's, for stores whose values have deadlines.

use std::sync::Arc;

use annulus_proto::v1;
use annulus_ring::NodeId;
use tonic::{Response, Status};

use super::detour::Peer;
use crate::{
    context::Shared,
    store::{Clock, Record},
};

/// The response header of `Identify` that holds [`Clock::now`].
const TIME_HEADER: &str = "annulus-time-ms";

impl Shared {
    fn has_deadlines(&self) -> bool {
        self.store.inner().deadline_translator().is_some()
    }

    fn clock_of(&self, node: &NodeId) -> Arc<Clock> {
        self.clocks.lock().entry(node.clone()).or_default().clone()
    }

    pub(super) fn with_time<T>(&self, message: T) -> Response<T> {
        let mut response = Response::new(message);
        if self.has_deadlines() {
            response
                .metadata_mut()
                .insert(TIME_HEADER, Clock::now().into());
        }
        response
    }

    /// Reads the clock of `node` if that is due. Call it before a copy, not between its chunks: unread
    /// chunks can fill the connection's window and hold up the reply forever.
    pub(super) async fn read_clock(&self, node: &NodeId, peer: &mut Peer) -> Result<(), Status> {
        if !self.has_deadlines() {
            return Ok(());
        }
        let clock = self.clock_of(node);
        for _ in 0..Clock::MAX_READINGS {
            if !clock.is_due() {
                break;
            }
            let asked = Clock::now();
            let time = time_of(&Box::pin(peer.identify(v1::IdentifyRequest {})).await?);
            // A peer whose store has no deadlines sends no time.
            clock.observe(asked, time.unwrap_or(asked));
        }
        Ok(())
    }

    pub(super) fn translate_deadlines(&self, source: &NodeId, records: &mut [Record]) {
        if let Some(translate) = self.store.inner().deadline_translator() {
            let clock = self.clock_of(source);
            for record in records {
                record.value = record.value.take().map(|value| translate(value, &clock));
            }
        }
    }
}

fn time_of<T>(response: &Response<T>) -> Option<i64> {
    let header = response.metadata().get(TIME_HEADER)?;
    header.to_str().ok()?.parse().ok()
}
