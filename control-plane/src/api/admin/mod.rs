//! The `Admin` gRPC service, which serves operators' requests.
//!
//! [`service`] maps each RPC to its handler. This file has what the handlers share.

mod access;
mod audit;
mod backup;
mod balance;
mod change;
mod cluster;
mod consent;
mod decoded_epochs;
mod decoded_snapshot;
mod earlier;
mod explain;
pub(super) mod external;
mod foreign_keys;
mod hold_down;
mod import;
mod memory;
pub(crate) mod mover;
mod node;
mod plan;
mod reconnect;
mod recovery;
mod repartition;
mod reported_loss;
mod request_ids;
mod ring;
mod risk;
mod self_service;
mod servers;
mod service;
mod skipped;
mod space;
mod store_checks;
mod stored_snapshot;
mod surveys;
mod task;
pub(super) mod upgrade;
mod verify;

use std::sync::Arc;

use annulus_membership::{Change, Command, Outcome, RequestId, RingCommand};
use annulus_proto::{
    convert,
    risk::Consent,
    snapshot::{Expect, verify_and_decode},
    v1,
};
use annulus_ring::{Epoch, RingName, Snapshot};
use rand::RngExt as _;

use super::{
    forwarding::{Call, Place},
    status::ApiError,
};
use crate::{
    context::{Context, counters, view::RingView},
    hints,
};

/// The `Admin` service. Every server accepts its calls.
#[derive(Clone, Debug)]
pub(crate) struct Admin {
    pub(crate) context: Arc<Context>,
    pub(crate) decoded: Arc<decoded_epochs::DecodedEpochs>,
}

/// The result of decoding a request into a ring command.
type Decoded = Result<RingCommand, ApiError>;

impl Admin {
    /// Validates the request ID and the ring name, and proposes `command` if it fits on the disks and `consent`
    /// covers its risks.
    async fn change(
        &self,
        call: &Call,
        request_id: &[u8],
        ring: &str,
        command: RingCommand,
        consent: &Consent,
    ) -> Result<v1::MutationResponse, ApiError> {
        let (request_id, ring) = self
            .screen(call, request_id, ring, &command, consent.is_given())
            .await?;
        self.propose_change(call, request_id, ring, command, consent)
            .await
    }

    /// The checks of [`Self::change`] that no consent lifts. `accept` says whether the request has one.
    async fn screen(
        &self,
        call: &Call,
        request_id: &[u8],
        ring: &str,
        command: &RingCommand,
        accept: bool,
    ) -> Result<(RequestId, RingName), ApiError> {
        let command = &consent::with_flag(command.clone(), |_| accept);
        self_service::check_change(self, call, ring, command, accept).await?;
        let request_id = request_id_of(request_id)?;
        let ring = convert::ring_name("ring", ring)?;
        risk::check(self, call, request_id, &ring, command).await?;
        space::check(self, call, request_id, &ring, command).await?;
        Ok((request_id, ring))
    }

    async fn propose(
        &self,
        call: &Call,
        request_id: RequestId,
        ring: RingName,
        command: RingCommand,
    ) -> Result<v1::MutationResponse, ApiError> {
        self.propose_change(call, request_id, ring, command, &Consent::Withheld)
            .await
    }

    /// The view of a ring, or the error for an unknown one.
    fn view(&self, name: &RingName) -> Result<RingView, ApiError> {
        self.context.view(name).ok_or_else(|| unknown_ring(name))
    }

    /// Proposes `command` if `consent` covers its risks.
    async fn propose_change(
        &self,
        call: &Call,
        request_id: RequestId,
        ring: RingName,
        command: RingCommand,
        consent: &Consent,
    ) -> Result<v1::MutationResponse, ApiError> {
        let kind = counters::kind(&command);
        let joins = matches!(
            command,
            RingCommand::Change {
                change: Change::Join { .. },
                ..
            }
        );
        tracing::info!(%ring, %request_id, kind, "received admin command");
        let confirming = consent::confirm(self, call, request_id, &ring, command.clone(), consent);
        let confirmed = Box::pin(confirming).await?;
        let command = consent::with_flag(command, |_| consent.is_given());
        let earlier = earlier::Notes::before(&self.context, call, request_id, &command).await;
        let unchecked = Box::pin(space::unchecked(self, call, &ring, &command)).await;
        let skipped = Box::pin(skipped::findings(self, call, &ring, &command)).await;
        let consequences = skipped::consequences(self, &ring, &command);
        let command = Command::Ring {
            ring: ring.clone(),
            command: confirmed.command,
        };
        let outcome = audit::submit(&self.context, call, kind, request_id, command).await?;
        let mut response = match respond(outcome, &ring) {
            Ok(response) => response,
            Err(error) => {
                return Err(risk::unless_held(self, call, &ring, error).await);
            }
        };
        earlier.add_to(&mut response, &ring);
        response.accepted_risks = confirmed.risks;
        response.notes.extend(
            [consequences, confirmed.warnings, unchecked, skipped]
                .into_iter()
                .flatten()
                .flatten(),
        );
        if joins {
            let shared = self.context.node.shared();
            response
                .notes
                .extend(shared.read(|state, _| state.rings.get(&ring)?.cold_start_warning()));
        }
        Ok(response)
    }

    /// Returns how current this server's state is. For a linearizable read, first waits until every
    /// committed entry is applied.
    async fn freshness(&self, call: &Call, mode: i32) -> Result<v1::Freshness, ApiError> {
        let linearizable = linearizable(mode)?;
        if linearizable {
            call.linearize(&self.context).await?;
        }
        Ok(self.freshness_now(linearizable))
    }

    fn freshness_now(&self, linearizable: bool) -> v1::Freshness {
        v1::Freshness {
            server_id: self.context.config.server_id.get(),
            applied_index: self.context.node.applied().borrow().index,
            age_ms: if linearizable {
                0
            } else {
                self.context.behind_ms()
            },
            linearizable,
        }
    }

    /// Chooses the server for a read that needs the leader's in-memory state: the leader for a
    /// linearizable read, and this server otherwise.
    async fn place(&self, call: &Call, mode: i32) -> Result<(Place, v1::Freshness), ApiError> {
        let linearizable = linearizable(mode)?;
        let place = if linearizable {
            call.place(&self.context).await?
        } else {
            Place::Here
        };
        Ok((place, self.freshness_now(linearizable)))
    }
}

/// The command that queues `change`, split into `steps` if given.
fn change_command(change: Change, steps: Option<u32>, layout_epoch: Option<u64>) -> RingCommand {
    let expected_layout_epoch = layout_epoch.map(Epoch);
    match steps {
        None => RingCommand::Change {
            change,
            expected_layout_epoch,
        },
        Some(steps) => RingCommand::ChangeBySteps {
            change,
            steps,
            expected_layout_epoch,
        },
    }
}

/// Converts a command's outcome into the response for the caller.
fn respond(outcome: Outcome, ring: &RingName) -> Result<v1::MutationResponse, ApiError> {
    match outcome {
        Outcome::Applied(applied) => Ok(v1::MutationResponse {
            change_id: applied.change.map_or(0, |change| change.0),
            epoch: applied.epoch.0,
            notes: hints::fill_all(&applied.notes, ring.as_str()),
            plan_id: applied.plan.map_or(0, |plan| plan.0),
            change_ids: applied.changes.iter().map(|change| change.0).collect(),
            accepted_risks: Vec::new(),
        }),
        Outcome::Rejected(rejection) => Err(rejection.into()),
    }
}

/// Verifies and decodes a snapshot from this server's snapshot store.
fn decode_stored(ring: &RingName, bytes: &v1::SnapshotBytes) -> Option<Snapshot> {
    let expect = Expect {
        cluster_id: None,
        ring,
        held: None,
    };
    verify_and_decode(bytes, expect).ok()
}

fn unknown_ring(ring: &RingName) -> ApiError {
    annulus_membership::Rejection::UnknownRing { ring: ring.clone() }.into()
}

/// A request without an ID gets a random one, which makes this server's own retries safe.
fn request_id_of(bytes: &[u8]) -> Result<RequestId, ApiError> {
    if bytes.is_empty() {
        return Ok(RequestId(crate::raft::generator().random()));
    }
    Ok(RequestId(convert::id128("request_id", bytes)?))
}

fn linearizable(mode: i32) -> Result<bool, ApiError> {
    match v1::ReadMode::try_from(mode) {
        Ok(v1::ReadMode::Linearizable | v1::ReadMode::Unspecified) => Ok(true),
        Ok(v1::ReadMode::Local) => Ok(false),
        Err(_) => Err(ApiError::field(
            "mode",
            format!("found {mode}, expected 1 (linearizable) or 2 (local)"),
        )),
    }
}
