//! An application: sends each call to the node that owns its tenant.

use std::time::Duration;

use annulus_node::client::{
    Client, Router, RouterConfig,
    grpc::{RingChannel, RouteBy},
};
use tonic::{Request, Status};

use crate::api::{
    Entry, StatementRequest, StatementResponse, TotalRequest, TransferRequest,
    ledger_client::LedgerClient,
};

/// The ledger of a whole ring. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Ledger(RingChannel);

impl Ledger {
    /// Routes by the snapshots of `client`.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self(RingChannel::new(Router::new(
            client,
            RouterConfig::default(),
        )))
    }

    /// Makes a transfer. If that fails, call it again with the same ID until it succeeds.
    pub async fn transfer(&self, transfer: TransferRequest) -> Result<Entry, Status> {
        let request = routed(transfer.tenant.clone(), transfer);
        let response = LedgerClient::new(self.0.clone()).transfer(request).await?;
        Ok(response.into_inner())
    }

    /// A tenant's balances, and up to 1,000 entries from the number `from` on.
    pub async fn statement(&self, tenant: &str, from: u64) -> Result<StatementResponse, Status> {
        let tenant = tenant.to_owned();
        let request = routed(tenant.clone(), StatementRequest { tenant, from });
        let response = LedgerClient::new(self.0.clone()).statement(request).await?;
        Ok(response.into_inner())
    }

    /// The money of all tenants.
    pub async fn total(&self) -> Result<i64, Status> {
        let ask = |channel| async { LedgerClient::new(channel).total(TotalRequest {}).await };
        let totals = self.0.ask_every_slot(Duration::from_secs(30), ask);
        Ok(totals.await?.iter().map(|total| total.amount).sum())
    }
}

fn routed<T>(tenant: String, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(RouteBy::owner_of(tenant));
    request
}
