//! Notices that the service could not copy from a member, because the hook secret would reach it in plaintext.
//!
//! The service itself finds out only in a move, which may be the drain of a member that is about to exit.

use std::collections::BTreeSet;

use annulus_agent::NodeView;
use annulus_ring::{Endpoint, MemberState};

use super::Driver;
use crate::{Service, ShownWarning, host};

fn host_of(address: &Endpoint) -> &str {
    address
        .as_str()
        .rsplit_once(':')
        .map_or("", |parts| parts.0)
}

/// The services of the active members whose host is spelled differently from that of this node's service.
fn others(driver: &Driver<impl Service>, view: &NodeView) -> BTreeSet<String> {
    let Some(lookup) = view
        .lookup
        .as_ref()
        .filter(|_| *driver.is_local_only.borrow())
    else {
        return BTreeSet::new();
    };
    let own = driver.service.address();
    lookup
        .snapshot()
        .members
        .iter()
        .filter(|member| member.state == MemberState::Active)
        .filter_map(|member| lookup.service(&member.node_id))
        .filter(|address| host_of(address) != host_of(&own))
        .map(|address| address.as_str().to_owned())
        .collect()
}

async fn describe(others: &BTreeSet<String>) -> Option<String> {
    for address in others {
        if host::is_elsewhere(address).await.unwrap_or(false) {
            return Some(format!(
                "the service cannot copy slots from {address}, because the hook secret would go to another host in \
                 plaintext; use TLS between services, or set ANNULUS_INSECURE_SECRETS=1 for the service"
            ));
        }
    }
    None
}

/// Why the service could not take over some member's slots, if so.
pub(super) async fn problem(driver: &Driver<impl Service>, view: &NodeView) -> Option<String> {
    describe(&others(driver, view)).await
}

/// Shows the problem for as long as it lasts.
pub(super) async fn run(driver: &Driver<impl Service>) {
    let mut assignments = driver.agent.assignments();
    let mut settings = driver.is_local_only.subscribe();
    let (mut checked, mut _shown) = (BTreeSet::new(), None);
    loop {
        let assignment = assignments.borrow_and_update().clone();
        let found = assignment.map(|assignment| others(driver, &assignment.view));
        if let Some(found) = found.filter(|found| *found != checked) {
            let problem = describe(&found).await;
            _shown = problem.map(|text| ShownWarning::new(driver.shared.clone(), &text));
            checked = found;
        }
        tokio::select! {
            biased;
            _ = assignments.changed() => {}
            _ = settings.changed() => {}
        }
    }
}
