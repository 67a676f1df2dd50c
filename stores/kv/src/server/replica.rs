//! The `Replica` service, which receives an owner's replicated writes and ownership confirmations.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_agent::{
    guard::{Refusal, ReplicaAdmission, ReplicaStamp},
    store::{Copy, RangeStore, Record, StoreError},
};
use annulus_ring::{Epoch, Generation, Position, SessionId, Slot};
use annulus_security::Caller;
use futures::future::join_all;
use tokio::time::Instant;
use tonic::{Request, Response, Status, metadata::MetadataValue};

use crate::{
    limits,
    pb::{self, replica_server::Replica},
    refused::{Cause, Refused, WRONG_CLUSTER, WRONG_NODE, WRONG_RING},
    server::{
        backpressure::cost, node::Node, overload::Bottleneck, service::DEFAULT_TIMEOUT,
        window::Permit,
    },
    store::{Acknowledged, PositionTaken},
    wire::{FULL_HEADER, NEEDED_HEADER, TAKES_DELETES},
};

/// The error name for a record whose position is already taken by a different record.
pub(crate) const POSITION_TAKEN: &str = "PositionTaken";
/// Delays the refusal of a message that found no room, because its sender repeats it at once.
const OVERLOAD_DELAY: Duration = Duration::from_millis(100);

/// Replicated writes that share these fields pass the epoch check and are stored as one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    slot: Slot,
    epoch: Epoch,
    reign: Epoch,
    session: Option<SessionId>,
}

/// The records of one group, with their indexes in the message.
#[derive(Default)]
struct GroupRecords {
    indexes: Vec<usize>,
    records: Vec<Record>,
    acknowledged: Option<Position>,
}

/// The node ID and advertised address of the node that sent a request.
struct Sender<'a> {
    name: &'a str,
    endpoint: &'a str,
}

impl Node {
    /// Admits and stores one group of writes. They are durable when this returns `Ok`.
    async fn store_group(
        &self,
        generation: Generation,
        group_key: GroupKey,
        sender: &Sender<'_>,
        (records, room): (Vec<Record>, Arc<Permit>),
        acknowledged: Option<Position>,
        needed: bool,
    ) -> Result<(), Refused> {
        let GroupKey {
            slot,
            epoch,
            reign,
            session,
        } = group_key;
        let stamp = ReplicaStamp {
            generation,
            epoch,
            reign,
            session,
        };
        let admission: Arc<ReplicaAdmission> =
            Arc::new(self.guard.admit_replica(slot, stamp).await?);
        // Check the sender after the epoch check, which may wait for a newer epoch with another owner.
        self.check_sender(sender, slot)?;
        let refuse = |cause: Cause| cause.at(admission.epoch);
        let has_all = self.has_all(slot, admission.copy, &records).await;
        if has_all.map_err(refuse)? {
            return Ok(());
        }
        let claim = (self.store).claim_space(
            records.iter().map(|record| (&record.key, &record.value)),
            false,
        );
        let _claim = match claim {
            Err(error) if !needed => return Err(refuse(error.into())),
            claim => claim,
        };
        room.mark_used();
        self.store
            .merge_durably(
                (slot, admission.copy),
                reign,
                records,
                acknowledged,
                (admission.clone(), room),
            )
            .await
            .map_err(|error| refuse(cause_of(error)))?;
        if admission.copy == Copy::Live
            && let Some(repair) = &self.settings.repair
            && self
                .store
                .watermark(slot, Copy::Live)
                .is_ok_and(|watermark| watermark.pending)
        {
            repair(slot);
        }
        Ok(())
    }

    /// Stores the positions of idle slots that `sender` still owns.
    async fn store_positions(
        &self,
        generation: Generation,
        sender: &Sender<'_>,
        positions: Vec<pb::AcknowledgedPosition>,
    ) {
        if positions.is_empty() {
            return;
        }
        let slot_bits = self.store.slot_bits();
        let admitted = positions.into_iter().map(|item| async move {
            let (slot, term) = (Slot(item.slot), Epoch(item.reign));
            let stamp = ReplicaStamp {
                generation,
                epoch: Epoch(item.epoch),
                reign: term,
                session: (item.session != 0).then_some(SessionId(item.session)),
            };
            let copy = self.guard.admit_replica(slot, stamp).await.ok()?.copy;
            self.check_sender(sender, slot).ok()?;
            Some(Acknowledged {
                slot,
                copy,
                term,
                position: item.position?.into(),
            })
        });
        let positions = join_all(admitted).await.into_iter().flatten().collect();
        self.store.note_acknowledged(slot_bits, positions);
    }

    /// Whether the live replica already holds all of `records`. A restarted owner resends its last records, and
    /// skipping the sync for them speeds up its first write.
    ///
    /// Positions alone are not enough, because an owner restored from an old directory reuses them. Such
    /// a record is rejected, or this replica would count toward a quorum without holding it.
    async fn has_all(&self, slot: Slot, copy: Copy, records: &[Record]) -> Result<bool, Cause> {
        let positions = self.store.live_positions(slot);
        let Some((Some(held), _)) = positions.filter(|_| copy == Copy::Live) else {
            return Ok(false);
        };
        let mut all = true;
        for record in records {
            let version = record.version;
            if version > held {
                all = false;
                continue;
            }
            let record = record.clone();
            let holds = self.store.read(move |store| store.holds(slot, &record));
            let taken = || cause_of(PositionTaken { slot, version }.into());
            all &= holds.await?.ok_or_else(taken)?;
        }
        Ok(all)
    }

    /// Checks that a message is for this cluster, ring and node. If this node answered for another one at
    /// the same address, one replica would count twice toward a quorum.
    fn check_addressee(
        &self,
        cluster: Option<&bytes::Bytes>,
        ring: &str,
        receiver: &str,
    ) -> Result<(), Refused> {
        let view = self.guard.view();
        let (name, message) = if let (Some(sender), Some(own)) =
            (cluster, crate::wire::cluster_id(&view))
            && *sender != own
        {
            let sender = sender.slice(..sender.len().min(own.len()));
            let message = format!(
                "this node belongs to cluster {own:x}, but the sender belongs to cluster \
                 {sender:x}; check the advertised addresses"
            );
            (WRONG_CLUSTER, message)
        } else if ring != view.ring.as_str() {
            let own = &view.ring;
            let message = format!(
                "this node serves ring {own}, but the request is for ring {ring:?}; check the \
                 advertised addresses"
            );
            (WRONG_RING, message)
        } else if receiver != view.node.as_str() {
            let own = &view.node;
            let message = format!(
                "this node is {own}, but the request is for {receiver:?}; check whether both \
                 advertise the same address"
            );
            (WRONG_NODE, message)
        } else {
            return Ok(());
        };
        Err(Cause::invalid(name, message).at(self.epoch()))
    }

    /// Checks that the sender is the slot's owner, at the address in the snapshot. A process that another
    /// one with the same node ID has replaced may not know that yet.
    fn check_sender(&self, sender: &Sender<'_>, slot: Slot) -> Result<(), Refused> {
        let view = self.guard.view();
        let owner = view
            .sets(slot)
            .owner()
            .and_then(|owner| view.peer(owner, None));
        let message = match owner {
            Some(owner) if owner.node_id.as_str() != sender.name => {
                format!(
                    "{} owns slot {slot} in this node's view, not {}",
                    owner.node_id, sender.name
                )
            }
            Some(owner) if owner.endpoint.as_str() != sender.endpoint => format!(
                "{} is registered at {}, but the sender is at {}; check for two processes with \
                 the same node ID",
                owner.node_id, owner.endpoint, sender.endpoint
            ),
            // The sender matches, or the slot has no owner, which the guard reports with a better error.
            None | Some(_) => return Ok(()),
        };
        Err(Cause::invalid("WrongSender", message).at(self.epoch()))
    }
}

/// The `Replica` gRPC service of a node.
#[derive(Clone)]
pub(crate) struct ReplicaService(pub Arc<Node>);

#[tonic::async_trait]
impl Replica for ReplicaService {
    async fn list_services(
        &self,
        _: Request<pb::ListServicesRequest>,
    ) -> Result<Response<pb::ListServicesResponse>, Status> {
        let names = self.0.notices.services().into_iter();
        let services = names.map(str::to_owned).collect();
        Ok(Response::new(pb::ListServicesResponse { services }))
    }

    async fn replicate(
        &self,
        request: Request<pb::ReplicateRequest>,
    ) -> Result<Response<pb::ReplicateResponse>, Status> {
        let caller = Caller::of(&request);
        let cluster = crate::wire::sender_cluster(&request);
        let needed = request.metadata().contains_key(NEEDED_HEADER);
        let request = request.into_inner();
        caller.require_node(&request.ring, &request.sender)?;
        let node = &self.0;
        let count = request.items.len();
        if !node.settings.replicate_delay.is_zero() {
            // Delay before the epoch check, as a slow network would.
            tokio::time::sleep(node.settings.replicate_delay).await;
        }
        let mut results = vec![pb::ReplicateResult { refused: None }; count];
        let mut set = |index: usize, refused: Refused| {
            results[index].refused = Some(refused.into());
        };
        if let Err(refused) =
            node.check_addressee(cluster.as_ref(), &request.ring, &request.receiver)
        {
            (0..count).for_each(|index| set(index, refused.clone()));
            return Ok(Response::new(pb::ReplicateResponse { results }));
        }
        let costs = request
            .items
            .iter()
            .map(|item| cost(&item.key, item.value.as_ref()));
        let (window, cost) = (&node.backpressure.replicated, costs.sum());
        let room = match count {
            0 => Some(window.force(0)),
            _ => {
                window
                    .enter(cost, Some(Instant::now() + DEFAULT_TIMEOUT))
                    .await
            }
        };
        let Some(room) = room.map(Arc::new) else {
            drop(request);
            let refused = node.overloaded(Bottleneck::Disk);
            (0..count).for_each(|index| set(index, refused.clone()));
            tokio::time::sleep(OVERLOAD_DELAY).await;
            return Ok(Response::new(pb::ReplicateResponse { results }));
        };
        let mut groups: BTreeMap<GroupKey, GroupRecords> = BTreeMap::new();
        for (index, item) in request.items.into_iter().enumerate() {
            match read(item) {
                Ok((group_key, record, acknowledged)) => {
                    let group = groups.entry(group_key).or_default();
                    group.indexes.push(index);
                    group.records.push(record);
                    group.acknowledged = group.acknowledged.max(acknowledged);
                }
                Err(cause) => set(index, cause.at(node.epoch())),
            }
        }
        let generation = Generation(request.generation);
        let sender = &Sender {
            name: &request.sender,
            endpoint: &request.sender_endpoint,
        };
        node.store_positions(generation, sender, request.acknowledged)
            .await;
        let room = &room;
        let outcomes = join_all(groups.into_iter().map(|(key, group)| async move {
            let (records, acknowledged) = ((group.records, room.clone()), group.acknowledged);
            let stored = node.store_group(generation, key, sender, records, acknowledged, needed);
            (group.indexes, stored.await)
        }));
        for (indexes, stored) in outcomes.await {
            if let Err(refused) = stored {
                indexes
                    .into_iter()
                    .for_each(|index| set(index, refused.clone()));
            }
        }
        let mut response = Response::new(pb::ReplicateResponse { results });
        if node.store.is_full() {
            let value = if node.store.takes_deletes() {
                TAKES_DELETES
            } else {
                "1"
            };
            (response.metadata_mut()).insert(FULL_HEADER, MetadataValue::from_static(value));
        }
        Ok(response)
    }

    async fn confirm_reign(
        &self,
        request: Request<pb::ConfirmReignRequest>,
    ) -> Result<Response<pb::ConfirmReignResponse>, Status> {
        let caller = Caller::of(&request);
        let cluster = crate::wire::sender_cluster(&request);
        let request = request.into_inner();
        caller.require_node(&request.ring, &request.sender)?;
        let node = &self.0;
        let misdirected = node
            .check_addressee(cluster.as_ref(), &request.ring, &request.receiver)
            .err();
        let sender = &Sender {
            name: &request.sender,
            endpoint: &request.sender_endpoint,
        };
        let results = join_all(request.items.iter().map(|item| {
            let misdirected = misdirected.clone();
            async move {
                let (slot, reign, epoch) = (Slot(item.slot), Epoch(item.reign), Epoch(item.epoch));
                let confirmed = match misdirected {
                    Some(refused) => Err(refused),
                    None => node
                        .guard
                        .confirm_reign(slot, reign, epoch)
                        .await
                        .map_err(|refusal: Refusal| refusal.into())
                        .and_then(|()| node.check_sender(sender, slot)),
                };
                pb::ConfirmResult {
                    refused: confirmed.err().map(Into::into),
                }
            }
        }));
        Ok(Response::new(pb::ConfirmReignResponse {
            results: results.await,
        }))
    }

    async fn how_far(
        &self,
        request: Request<pb::HowFarRequest>,
    ) -> Result<Response<pb::HowFarResponse>, Status> {
        let cluster = crate::wire::sender_cluster(&request);
        let request = request.into_inner();
        let node = &self.0;
        if let Err(refused) =
            node.check_addressee(cluster.as_ref(), &request.ring, &request.receiver)
        {
            return Err(Status::failed_precondition(refused.to_string()));
        }
        let results = request.slots.into_iter().map(|slot| pb::HowFarResult {
            highest: node.store.highest(Slot(slot)).map(Into::into),
        });
        let results = results.collect();
        Ok(Response::new(pb::HowFarResponse { results }))
    }
}

fn cause_of(error: StoreError) -> Cause {
    if PositionTaken::is_cause_of(&error) {
        return Cause::invalid(POSITION_TAKEN, error.to_string());
    }
    error.into()
}

/// Validates and decodes one replicated write.
fn read(item: pb::ReplicateItem) -> Result<(GroupKey, Record, Option<Position>), Cause> {
    limits::check_write(&item.key, item.value.as_deref())?;
    let no_version = || Cause::invalid("NoVersion", "the replicated write has no version");
    let version = item.version.ok_or_else(no_version)?;
    let group_key = GroupKey {
        slot: Slot(item.slot),
        epoch: Epoch(item.epoch),
        reign: Epoch(item.reign),
        session: (item.session != 0).then_some(SessionId(item.session)),
    };
    let record = Record {
        key: item.key,
        version: version.into(),
        value: item.value,
    };
    Ok((group_key, record, item.acknowledged.map(Into::into)))
}
