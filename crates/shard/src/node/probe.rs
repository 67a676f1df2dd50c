//! The requests with which `annulus mover check` reads and writes a scratch node's rows.

use std::{ops::ControlFlow, sync::Arc};

use tonic::Status;

use annulus_client::grpc::node::Origin;

use super::Node;
use crate::{
    Error,
    error::storage_failed,
    storage,
    wire::{self, State, probe_response::Reply},
};

/// The ring that the check's tasks name. On any other, an operator could use the probe to read rows.
const SCRATCH_RING: &str = "mover-check";

impl Node {
    pub(super) async fn probe(
        self: &Arc<Self>,
        request: wire::ProbeRequest,
    ) -> Result<wire::ProbeResponse, Status> {
        let ring = self.client.ring();
        if ring.as_str() != SCRATCH_RING {
            return Err(Status::failed_precondition(format!(
                "this node belongs to ring {ring}; start two nodes with empty storage as scratch1 and \
                 scratch2 of ring {SCRATCH_RING}"
            )));
        }
        let mut replies = Vec::new();
        for request in request.requests {
            replies.push(self.reply(request).await?);
        }
        let rows = self.blocking(|node| {
            let mut rows = 0;
            for slot in node.records().all_slots() {
                let counted = node.storage.scan(slot, &[], &mut |_, _| {
                    rows += 1;
                    ControlFlow::Continue(())
                });
                counted.map_err(storage_failed)?;
            }
            Ok(rows)
        });
        let rows = rows
            .await
            .map_err(|error| Status::internal(error.message))?;
        Ok(wire::ProbeResponse { replies, rows })
    }

    async fn reply(
        self: &Arc<Self>,
        request: wire::probe_request::Request,
    ) -> Result<Reply, Status> {
        let wire::Row { key, value } = request.row.unwrap_or_default();
        let access = match request.is_write {
            true => {
                self.admit_write(vec![key.clone()], &Origin::Background)
                    .await
            }
            false => match self.slot_of(&[&key]) {
                Ok(slot) => self.admit_read(slot).await,
                Err(error) => Err(error),
            },
        };
        let mut reply = Reply::default();
        if matches!(access, Err(Error::NotServed)) {
            let records = self.records();
            let state = records.slot_of(&key).map(|slot| records.get(slot).state());
            // The slot may have been opened since the refusal.
            let state = state.map(|state| {
                if state == State::Serving {
                    State::Fenced
                } else {
                    state
                }
            });
            reply.set_state(state.unwrap_or(State::Absent));
            return Ok(reply);
        }
        let access = access?;
        let served = self.blocking(move |node| {
            let (access, storage) = (access, &*node.storage);
            let found = match request.is_write {
                true => storage.apply(access.slot, &[(key, value)]).map(|()| None),
                false => storage::get(storage, access.slot, &key),
            };
            found.map_err(storage_failed)
        });
        reply.value = served
            .await
            .map_err(|error| Status::internal(error.message))?;
        reply.set_state(State::Serving);
        Ok(reply)
    }
}
