//! The agent's subscription to load reports. Reports wait in the connection until the next sample, so
//! no thread reads them.

use std::fmt;

use annulus_agent::{NodeView, SlotLoad};
use parking_lot::Mutex;
use redis::{Connection, Msg, RedisResult, Value, cmd};
use tracing::{debug, info, warn};

use super::{
    CHANNEL,
    coverage::Coverage,
    report::{Recipient, Reports},
};
use crate::server::Server;

/// Has three locks, so that only [`Self::collect`] waits for the server.
#[derive(Default)]
pub(crate) struct Collector {
    recipient: Mutex<Option<Recipient>>,
    subscription: Mutex<Subscription>,
    load: Mutex<SlotLoad>,
}

impl fmt::Debug for Collector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Collector").finish_non_exhaustive()
    }
}

impl Collector {
    pub(crate) fn adopt(&self, view: &NodeView) {
        *self.recipient.lock() = Recipient::of(view);
    }

    /// Reads the reports that have arrived. `total` is the server's running total of calls, or `None` if
    /// it did not answer. Returns the running total of gateway requests that `total` lacks. Blocks.
    pub(crate) fn collect(&self, server: &Server, total: Option<u64>) -> u64 {
        let recipient = self.recipient.lock().clone();
        let mut subscription = self.subscription.lock();
        let load = match total {
            Some(total) => subscription.sample(server, recipient.as_ref(), total),
            None => {
                *subscription = Subscription::default();
                SlotLoad::unknown()
            }
        };
        self.load.lock().merge(load);
        subscription.uncounted
    }

    /// The load that was collected since the previous call.
    pub(crate) fn take(&self) -> SlotLoad {
        std::mem::take(&mut *self.load.lock())
    }
}

#[derive(Default)]
struct Subscription {
    connection: Option<Connection>,
    is_refused: bool,
    coverage: Coverage,
    uncounted: u64,
}

impl Subscription {
    fn sample(&mut self, server: &Server, recipient: Option<&Recipient>, total: u64) -> SlotLoad {
        let mut reports = Reports::default();
        match self.drain(server, |message| reports.add(recipient, message)) {
            Ok(Value::ServerError(error)) => {
                if !std::mem::replace(&mut self.is_refused, true) {
                    warn!(
                        %error,
                        "cannot measure the load per slot; allow +subscribe &{CHANNEL} for the \
                         agent's Redis user"
                    );
                }
            }
            Ok(_) => self.is_refused = false,
            Err(error) => debug!(%error, "lost the subscription to load reports"),
        }
        self.uncounted += reports.uncounted;
        let was_unknown = self.coverage.is_unknown();
        let load = self
            .coverage
            .complete(reports, total, server.take_transfer_calls());
        if self.coverage.is_unknown() && !was_unknown && !self.is_refused {
            info!(
                "the load per slot is unknown, because most requests are not reported; upgrade the \
                 cache helpers, and allow +publish &{CHANNEL} for their Redis user"
            );
        }
        load
    }

    /// Subscribes, or does so again, and returns the reply. All earlier messages precede that reply.
    fn drain(&mut self, server: &Server, mut each: impl FnMut(&[u8])) -> RedisResult<Value> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => server.connect()?.connection,
        };
        connection.send_packed_command(&cmd("SUBSCRIBE").arg(CHANNEL).get_packed_command())?;
        loop {
            let reply = connection.recv_response()?;
            let Some(message) = Msg::from_value(&reply) else {
                self.connection = Some(connection);
                return Ok(reply);
            };
            each(message.get_payload_bytes());
        }
    }
}
