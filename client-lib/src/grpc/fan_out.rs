//! Asks every slot of a ring once.
//!
//! Each call is an ordinary request for the first of its slots, so the router and the nodes hold, forward and repeat it
//! until that slot's owner answers. The answer names the slots that it covers, and the others are asked again.

use std::{collections::BTreeMap, sync::Arc};

use annulus_ring::Slot;
use futures::{StreamExt as _, stream::FuturesUnordered};
use http::{HeaderMap, Request};
use tonic::{Response, Status, body::Body};

use super::{
    RingChannel, RouteBy, TIMEOUT, node, set_timeout,
    slots::{self, MAX_SPAN, Numbering},
    status,
};
use crate::{Deadline, LookupError};

/// What a channel adds to the request for some slots.
#[derive(Debug)]
pub(super) struct Scope {
    route: RouteBy,
    headers: HeaderMap,
    deadline: Deadline,
}

impl Scope {
    pub(super) fn apply(&self, request: &mut Request<Body>) {
        request.extensions_mut().insert(self.route.clone());
        let headers = request.headers_mut();
        headers.extend(self.headers.clone());
        let deadline = node::deadline(headers).map_or(self.deadline, |own| own.min(self.deadline));
        set_timeout(headers, TIMEOUT, deadline.left());
    }
}

impl RingChannel {
    /// Returns responses that together cover every slot exactly once, also during moves, in no particular order.
    ///
    /// `call` must make one request on the channel that it gets, which needs no [`RouteBy`], and return the response. The
    /// handler must name the slots that it has covered, as `annulus_shard::Shard::read_slots` does. This makes one call
    /// per node and 32,768 slots, all at once, and further ones for slots that have moved. The slots are read at
    /// different times, so the result is no snapshot of the ring. A call whose node dies is repeated, so the handler must
    /// not write.
    ///
    /// # Errors
    /// The first error of a call. `UNAVAILABLE` if the slots are renumbered meanwhile, and `FAILED_PRECONDITION` if
    /// a response does not name its slots.
    pub async fn ask_every_slot<T, F>(
        &self,
        deadline: impl Into<Deadline>,
        call: impl Fn(Self) -> F,
    ) -> Result<Vec<T>, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (client, deadline) = (self.router.client(), deadline.into());
        let ready = client.ready(deadline).await;
        ready.map_err(|error| status(&error))?;
        let current = || {
            client
                .current()
                .ok_or_else(|| unroutable(client.no_table()))
        };
        let numbering = Numbering::of(&*current()?);
        let mut missing: Vec<Slot> = (0..).map(Slot).take(numbering.slot_count).collect();
        let (mut calls, mut responses) = (FuturesUnordered::new(), Vec::new());
        loop {
            let map = current()?;
            if Numbering::of(&map) != numbering {
                return Err(Status::unavailable(
                    "the ring's slots were renumbered during the calls; ask again",
                ));
            }
            let mut groups = BTreeMap::<_, Vec<Slot>>::new();
            for slot in missing {
                let group = (map.read_list(slot).first().copied(), slot.0 / MAX_SPAN);
                groups.entry(group).or_default().push(slot);
            }
            for asked in groups.into_values() {
                let response = call(self.scoped(numbering, &asked, deadline)?);
                calls.push(async move { (asked, response.await) });
            }
            let Some((asked, response)) = calls.next().await else {
                return Ok(responses);
            };
            let response = response?;
            missing = uncovered(asked, &response)?;
            responses.push(response.into_inner());
        }
    }

    fn scoped(
        &self,
        numbering: Numbering,
        slots: &[Slot],
        deadline: Deadline,
    ) -> Result<Self, Status> {
        let key = self.router.client().slot_key(slots[0].0);
        let scope = Scope {
            route: RouteBy::owner_of(key.map_err(unroutable)?).repeatable(),
            headers: numbering.ask(slots).into_headers(),
            deadline,
        };
        Ok(Self {
            scope: Some(Arc::new(scope)),
            ..self.clone()
        })
    }
}

fn unroutable(error: LookupError) -> Status {
    status(&error.into())
}

/// The slots of `asked` that `response` does not cover. It must cover the first, so that the calls come to an end.
fn uncovered<T>(mut asked: Vec<Slot>, response: &Response<T>) -> Result<Vec<Slot>, Status> {
    let is_valid = |covered: &Vec<Slot>| {
        covered.first() == asked.first()
            && covered.iter().all(|slot| asked.binary_search(slot).is_ok())
    };
    let covered = slots::read(response.metadata()).filter(is_valid);
    let covered = covered.ok_or_else(|| {
        Status::failed_precondition(
            "the response does not name the slots that it covers; return the response of `read_slots` from the \
             handler, and change only its message, with `map`",
        )
    })?;
    asked.retain(|slot| covered.binary_search(slot).is_err());
    Ok(asked)
}
