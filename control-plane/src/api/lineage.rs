//! Checks an agent's lineage (its cluster ID and the newest generation and epoch that it has seen) against
//! the servers' state, before its handshake changes anything.

use annulus_membership::{
    BatchId, Hello, RingCommand, State,
    access::MAX_REVOKED,
    recovery::{HeldView, NodeState, Standing, ViewId},
};
use annulus_proto::{
    convert,
    snapshot::{self, Expect},
    v1,
};
use annulus_ring::{Epoch, Generation, RingName, SessionId, Slot};
use annulus_security::Identity;

use super::{publish, status::ApiError};
use crate::{
    context::{Context, recovery::Report},
    leader::registration::{self, HandshakeError},
};

/// The endpoints of the voters and learners. Empty unless this server leads, because its list may be outdated.
pub(super) fn servers(context: &Context) -> Vec<String> {
    let standing = context.node.standing();
    let servers = standing.servers.values().filter(|_| standing.is_leader());
    servers.map(|server| server.endpoint.clone()).collect()
}

/// The cluster ID, generation and server endpoints to send to an agent of `ring`.
pub(super) fn origin(context: &Context, ring: Option<&RingName>) -> v1::Origin {
    let servers = servers(context);
    context.read_state(|state| v1::Origin {
        cluster_id: state.cluster_id.map(|id| convert::id128_bytes(id.0)),
        history: state.generation_floor.0,
        generation: ring
            .and_then(|ring| state.rings.get(ring))
            .map_or(0, |ring| ring.generation.0),
        servers,
        revocations: None,
    })
}

/// Rejects a node that names another cluster. A new cluster has a leader before it has an ID, and cannot
/// judge any node until then.
pub(super) fn check_cluster(context: &Context, claimed: Option<&[u8]>) -> Result<(), ApiError> {
    let claimed = claimed
        .map(|id| convert::cluster_id("cluster_id", id))
        .transpose()?;
    let server = context.read_state(|state| state.cluster_id);
    let server = server.ok_or(ApiError::NotInitialised)?;
    match claimed {
        Some(node) if node != server => Err(ApiError::WrongCluster { node, server }),
        _ => Ok(()),
    }
}

/// A decoded handshake of a node of this cluster.
pub(super) struct Claim {
    report: Report,
}

/// How a handshake continues.
pub(super) enum Screened {
    /// The handshake proceeds normally, in this generation of the ring.
    Current(Generation),
    /// The ring is in recovery, and the handshake was recorded as the node's recovery report.
    Recovering {
        reason: String,
        ack: v1::RecoveryAck,
    },
}

impl Claim {
    pub(super) fn decode(
        context: &Context,
        ring: &RingName,
        hello: Hello,
        build: v1::Build,
        lineage: v1::Lineage,
    ) -> Result<Self, ApiError> {
        check_cluster(context, lineage.cluster_id.as_deref())?;
        let view_id = ViewId {
            generation: Generation(lineage.generation),
            epoch: Epoch(lineage.epoch),
            checksum: lineage
                .checksum
                .map(|sum| convert::checksum("lineage.checksum", &sum))
                .transpose()?,
        };
        let node = NodeState {
            hello,
            view_id,
            published: annulus_publish::Source::checksum(
                context,
                ring,
                (view_id.generation, view_id.epoch),
            ),
            last_batch: BatchId(lineage.last_wave),
            last_session: SessionId(lineage.last_session),
        };
        let view = lineage
            .view
            .map(|view| held_view(context, ring, view_id, &view))
            .transpose()?;
        Ok(Self {
            report: Report {
                node,
                build,
                view,
                has_safety_window: lineage.has_safety_window,
                history: Generation(lineage.history),
                revocations: lineage.revocations.map(checked).transpose()?,
            },
        })
    }

    /// Describes any epoch, backup restore or handover batch that the node has seen and the servers have no
    /// record of.
    fn ahead(&self, state: &State, ring: &RingName) -> Result<Option<String>, HandshakeError> {
        let NodeState {
            hello,
            view_id,
            published,
            last_batch,
            ..
        } = &self.report.node;
        let known = state.rings.get(ring);
        let newest = known.map_or(state.generation_floor, |known| {
            known.generation.max(state.generation_floor)
        });
        let seen = match state.standing(ring, hello, *view_id, *published) {
            Standing::Refused(rejection) => return Err(HandshakeError::Refused(rejection)),
            Standing::Ahead => format!(
                "epoch {} of generation {}",
                view_id.epoch, view_id.generation
            ),
            Standing::Known if known.is_some() && self.report.history > newest => {
                "a restore".to_owned()
            }
            Standing::Known
                if known.is_some_and(|known| {
                    known.generation == view_id.generation && known.last_batch < *last_batch
                }) =>
            {
                format!("handover batch {}", last_batch.0)
            }
            Standing::Known => return Ok(None),
        };
        Ok(Some(format!(
            "node {} is ahead of the servers: it has seen {seen}, which is not in their history",
            hello.registration.node
        )))
    }

    /// The refusal of a node whose list predates a restore and has identities that the servers accept. Admitting the
    /// node would replace its list. Only a recovery may add them, because a node could have forged them.
    pub(super) fn unknown_revocations(&self, state: &State) -> Option<ApiError> {
        let unknown = lost_in_restore(state, self.report.revocations.as_ref()?);
        (!unknown.is_empty()).then(|| ApiError::RevocationsUnknown {
            node: self.report.node.hello.registration.node.clone(),
            identities: unknown.join(", "),
        })
    }

    /// Puts the ring into recovery if the node has seen newer state than the servers have. The caller has
    /// confirmed that this server leads.
    pub(super) async fn screen(
        self,
        context: &Context,
        ring: &RingName,
    ) -> Result<Screened, HandshakeError> {
        let shared = context.node.shared();
        let generation = self.report.node.view_id.generation.max(self.report.history);
        let (screened, begins) = shared.read(|state, _| {
            let known = state.rings.get(ring);
            let (ahead, running) = (self.ahead(state, ring)?, context.recoveries.reason(state, ring));
            if let (Some(reason), None) = (&ahead, &running) {
                tracing::error!(%ring, reason, "stopped changing the ring; run `annulus ring recover {ring}`");
            }
            let Some(reason) = running.or(ahead) else {
                let generation = known.map_or(Generation(0), |known| known.generation);
                return Ok::<_, HandshakeError>((Screened::Current(generation), None));
            };
            let ack = context.recoveries.report(state, ring, &reason, self.report, context.clock.now_ms());
            let begins = known.is_none_or(|known| known.recovery.is_none()).then(|| reason.clone());
            Ok((Screened::Recovering { reason, ack }, begins))
        })?;
        if let Some(reason) = begins {
            publish::withdraw(context);
            let command = RingCommand::BeginRecovery { reason, generation };
            registration::record(context, ring, command).await?;
        }
        Ok(screened)
    }
}

/// The identities in `list` that the servers do not refuse, if they were restored after it was sent.
fn lost_in_restore<'a>(state: &State, list: &'a v1::Revocations) -> Vec<&'a str> {
    if list.history >= state.generation_floor.0 {
        return Vec::new();
    }
    let known = &state.revocations.identities;
    let identities = list.identities.iter().map(String::as_str);
    identities
        .filter(|name| !known.contains_key(*name))
        .collect()
}

/// Rejects a list that no server can have sent.
fn checked(list: v1::Revocations) -> Result<v1::Revocations, ApiError> {
    let is_identity = |text: &String| {
        text.parse::<Identity>()
            .is_ok_and(|identity| identity.rings().is_empty())
    };
    if list.identities.len() > MAX_REVOKED || !list.identities.iter().all(is_identity) {
        let reason = format!("expected at most {MAX_REVOKED} identities of the form ROLE/NAME");
        return Err(ApiError::field("lineage.revocations", reason));
    }
    Ok(list)
}

fn held_view(
    context: &Context,
    ring: &RingName,
    view_id: ViewId,
    view: &v1::View,
) -> Result<HeldView, ApiError> {
    let invalid = |reason: String| ApiError::field("lineage.view", reason);
    let bytes = convert::required("lineage.view.snapshot", view.snapshot.as_ref())?;
    let cluster_id = context.read_state(|state| state.cluster_id);
    let expect = Expect {
        cluster_id,
        ring,
        held: None,
    };
    let snapshot =
        snapshot::verify_and_decode(bytes, expect).map_err(|error| invalid(error.to_string()))?;
    let checksum = Some(convert::checksum(
        "lineage.view.snapshot.checksum",
        &bytes.checksum,
    )?);
    if (snapshot.generation, snapshot.epoch, checksum)
        != (view_id.generation, view_id.epoch, view_id.checksum)
    {
        return Err(invalid(
            "differs from the generation, epoch and checksum in the lineage".to_owned(),
        ));
    }
    Ok(HeldView {
        snapshot,
        services: snapshot::services(bytes).map_err(|error| invalid(error.to_string()))?,
        reigns: view.reigns.iter().copied().map(Epoch).collect(),
        last_changes: view.last_changes.iter().copied().map(Epoch).collect(),
        begun_empty: view
            .begun_empty
            .iter()
            .map(|emptied| (Slot(emptied.slot), Epoch(emptied.epoch)))
            .collect(),
        manifest: view.manifest.as_deref().unwrap_or_default().to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_list_from_before_a_restore_has_lost_revocations() {
        let state = State {
            generation_floor: Generation(5),
            ..State::default()
        };
        for (history, expected) in [(0, &["client/web"][..]), (5, &[])] {
            let list = v1::Revocations {
                identities: vec!["client/web".to_owned()],
                history,
                version: 1,
            };
            assert_eq!(lost_in_restore(&state, &list), expected);
        }
    }
}
