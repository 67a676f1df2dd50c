//! Reports the store's elections and failed members to the servers, as `docs/external/replicas.md` describes.

use std::{collections::BTreeMap, time::Duration};

use annulus_client::{AdminClient, AdminConfig, AdminError, admin::Read};
use annulus_proto::v1;
use tokio::time::sleep;

use super::Shared;
use crate::load::ClientPlan;

/// The longest delay before a round of reports, and between reading the store and reporting it.
const MAX_DELAY_MS: u64 = 150;

struct Reporter {
    plan: ClientPlan,
    client: AdminClient,
    shared: Shared,
    random: fastrand::Rng,
}

pub(super) async fn run(
    plan: ClientPlan,
    mut admin: AdminConfig,
    shared: Shared,
) -> turmoil::Result {
    // Request IDs must differ from the operator's.
    admin.seed = Some(fastrand::u64(..));
    let mut reporter = Reporter {
        client: AdminClient::start(admin)?,
        random: fastrand::Rng::with_seed(plan.seed),
        plan,
        shared,
    };
    loop {
        reporter.delay().await;
        reporter.report_availability().await;
        reporter.report_owners().await;
    }
}

impl Reporter {
    async fn delay(&mut self) {
        sleep(Duration::from_millis(self.random.u64(1..MAX_DELAY_MS))).await;
    }

    fn log<T>(&self, what: &str, result: &Result<T, AdminError>) {
        let error = result.as_ref().err().map(ToString::to_string);
        let event = format!("reports {what}: {}", error.as_deref().unwrap_or("ok"));
        self.plan.record.say(&self.plan.host(), &event);
    }

    async fn report_availability(&self) {
        for (node, down) in self.shared.with(|state| state.outages.unreported.clone()) {
            let request = v1::SetAvailabilityRequest {
                request_id: self.client.request_id(),
                ring: self.plan.ring.to_string(),
                node: node.clone(),
                down: Some(down),
            };
            let result = self.client.set_availability(request).await;
            self.log(&format!("{node} down: {down}"), &result);
            // The servers refuse a report about a store that is not a member.
            if !result.is_err_and(|error| error.is_retryable()) {
                self.shared.with(|state| {
                    if state.outages.unreported.get(&node) == Some(&down) {
                        state.outages.unreported.remove(&node);
                    }
                });
            }
        }
    }

    /// Reads the epoch and then the store. A refused report starts again in the next round.
    async fn report_owners(&mut self) {
        if self.shared.with(|state| state.elections.unread.is_empty()) {
            return;
        }
        let Ok(status) = self.client.ring(&self.plan.ring, Read::Linearizable).await else {
            return;
        };
        let mut by_owner = BTreeMap::<String, Vec<u32>>::new();
        self.shared.with(|state| {
            state.elections.in_flight = std::mem::take(&mut state.elections.unread);
            for &slot in &state.elections.in_flight {
                let owner = state.store.replicas(slot)[0].clone();
                by_owner.entry(owner).or_default().push(slot);
            }
        });
        self.delay().await;
        for (node, slots) in by_owner {
            let what = format!("{node} in {slots:?} at epoch {}", status.epoch);
            let spans = slots.iter().map(|&slot| v1::SlotSpan {
                first: slot,
                last: slot,
            });
            let request = v1::SetOwnerRequest {
                request_id: self.client.request_id(),
                ring: self.plan.ring.to_string(),
                node,
                slots: spans.collect(),
                from: String::new(),
                expected_term: status.epoch,
                expected_generation: status.generation,
            };
            let result = self.client.set_owner(request).await;
            self.log(&what, &result);
            if result.is_err() {
                self.shared
                    .with(|state| state.elections.unread.extend(slots));
            }
        }
        self.shared.with(|state| state.elections.in_flight.clear());
    }
}
