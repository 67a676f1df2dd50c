//! Sends the service the owner of every slot, for forwarding.

use std::{collections::BTreeMap, time::Duration};

use annulus_agent::NodeView;
use annulus_ring::Availability;
use tokio::time::timeout;
use tracing::warn;

use super::Driver;
use crate::{
    Service, Source,
    protocol::{Call, Routes},
    shared::Fault,
};

const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);

fn routes(view: &NodeView) -> Option<Routes> {
    let lookup = view.lookup.as_ref()?;
    let (mut nodes, mut index, mut down) = (Vec::new(), BTreeMap::new(), Vec::new());
    for member in &lookup.snapshot().members {
        let position = u16::try_from(nodes.len()).ok()?;
        index.insert(member.handle, position);
        if member.availability != Availability::Up {
            down.push(position);
        }
        nodes.push(Source::new(
            member.node_id.clone(),
            lookup.service(&member.node_id)?.clone(),
        ));
    }
    let slots = lookup.snapshot().layout.slots.slots();
    let owners = slots.map(|slot| index.get(&lookup.sets(slot).owner()?).copied());
    let mut routes = Routes::default();
    routes.generation = view.generation().0;
    routes.epoch = view.epoch().0;
    routes.owners = owners.collect::<Option<_>>().unwrap_or_default();
    routes.nodes = nodes;
    routes.down = down;
    Some(routes)
}

pub(super) async fn run(driver: &Driver<impl Service>) {
    let (mut assignments, mut sessions) = (driver.agent.assignments(), driver.session.subscribe());
    let mut sent = None;
    loop {
        let view =
            (assignments.borrow_and_update().as_ref()).map(|assignment| assignment.view.clone());
        let instance =
            (sessions.borrow_and_update().as_ref()).map(|session| session.instance.clone());
        let wanted = instance.zip(view.as_ref().map(|view| (view.generation(), view.epoch())));
        if wanted.is_some()
            && wanted != sent
            && let Some(routes) = view.and_then(|view| routes(&view))
        {
            let reply = timeout(TIMEOUT, driver.service.exclusive(Call::Routes(routes))).await;
            let reply =
                reply.unwrap_or_else(|_| Err(format!("no response within {TIMEOUT:?}").into()));
            let error = reply
                .err()
                .map(|error| format!("the routes hook failed: {error}"));
            let previous =
                (driver.shared.routes_fault).send_replace(error.clone().map(Fault::Warning));
            if let Some(error) = error {
                if previous.is_none() {
                    warn!("{error}");
                }
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            sent = wanted;
        }
        tokio::select! {
            biased;
            _ = assignments.changed() => {}
            _ = sessions.changed() => {}
        }
    }
}
