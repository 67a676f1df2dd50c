//! Copies slots between services: both sides of the `export` call.

use annulus_ring::{Endpoint, RingName, Slot};
use bytes::{Buf, Bytes, BytesMut};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{
    Ownership, State,
    error::{conflict, invalid},
    table::Contents,
};
use crate::{Error, protocol::Slots};

const MAX_SLOTS_PER_EXPORT: usize = 64;
/// In place of a length: the slot's bytes have the digest that the target sent.
const UNCHANGED: u32 = u32::MAX;

#[derive(Serialize, Deserialize)]
struct ExportRequest {
    ring: RingName,
    slots: Vec<Slot>,
    digests: Vec<Option<String>>,
    cursor: Option<String>,
}

fn digest_of(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

/// Splits an export into slots, however the transport has chunked it.
struct Reader {
    chunks: BoxStream<'static, Result<Bytes, Error>>,
    buffer: BytesMut,
}

impl Reader {
    async fn read(&mut self, length: usize) -> Result<Bytes, Error> {
        while self.buffer.len() < length {
            let chunk = self.chunks.next().await;
            let chunk = chunk.ok_or("the export ended early")??;
            self.buffer.extend_from_slice(&chunk);
        }
        Ok(self.buffer.split_to(length).freeze())
    }

    /// The next slot's bytes, or `None` if they are unchanged.
    async fn read_slot(&mut self) -> Result<Option<Bytes>, Error> {
        let length = self.read(4).await?.get_u32();
        if length == UNCHANGED {
            return Ok(None);
        }
        self.read(length as usize).await.map(Some)
    }

    /// Reads to the end, which also lets the transport reuse its connection.
    async fn finish(&mut self) -> Result<(), Error> {
        while self.buffer.is_empty() {
            let Some(chunk) = self.chunks.next().await else {
                return Ok(());
            };
            self.buffer.extend_from_slice(&chunk?);
        }
        Err("the export has more slots than were requested".into())
    }
}

impl<S: State> Ownership<S> {
    /// Responds to another node's [`Peers::export`](super::Peers::export). Each slot is exported when the
    /// stream reaches it.
    ///
    /// # Errors
    /// The request is malformed or for another ring, or it asks for the final state of a slot that
    /// this instance has not released.
    pub fn export(
        &self,
        request: &[u8],
    ) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        let request = serde_json::from_slice::<ExportRequest>(request);
        let request = request.map_err(|error| invalid(error.to_string()))?;
        self.check_export(&request)?;
        let (this, is_final) = (self.clone(), request.cursor.is_some());
        let slots = stream::iter(request.slots.into_iter().zip(request.digests));
        let parts = slots.then(move |(slot, held)| this.clone().export_slot(slot, held, is_final));
        Ok(parts.boxed())
    }

    fn check_export(&self, request: &ExportRequest) -> Result<(), Error> {
        let (slots, digests) = (request.slots.len(), request.digests.len());
        if slots > MAX_SLOTS_PER_EXPORT || slots != digests {
            return Err(invalid(format!(
                "found {slots} slots and {digests} digests, expected equal counts up to {MAX_SLOTS_PER_EXPORT}"
            )));
        }
        let table = self.inner.table.lock();
        let settings = table.settings.as_ref();
        let Some(settings) = settings.filter(|settings| settings.ring == request.ring) else {
            let ring = &request.ring;
            return Err(conflict(format!("no sidecar of ring {ring} has attached")));
        };
        settings.check_slots(&request.slots)?;
        match &request.cursor {
            None => Ok(()),
            Some(cursor) if *cursor == self.inner.instance => {
                let mut slots = request.slots.iter();
                slots.try_for_each(|slot| table.check_released(*slot))
            }
            Some(_) => Err(conflict("another instance has released the slots")),
        }
    }

    async fn export_slot(
        self,
        slot: Slot,
        held: Option<String>,
        is_final: bool,
    ) -> Result<Bytes, Error> {
        let exported = self.inner.state.export(slot).await;
        let bytes = exported.map_err(|error| {
            // After the first slot, HTTP can only report this by closing the connection.
            tracing::warn!(%slot, %error, "cannot export a slot");
            format!("cannot export slot {slot}: {error}")
        })?;
        if is_final {
            // An abort may have resumed the slot since the export began.
            self.inner.table.lock().check_released(slot)?;
        }
        if held.is_some_and(|held| held.eq_ignore_ascii_case(&hex::encode(digest_of(&bytes)))) {
            return Ok(Bytes::copy_from_slice(&UNCHANGED.to_be_bytes()));
        }
        let length = u32::try_from(bytes.len()).unwrap_or(UNCHANGED);
        if length == UNCHANGED {
            return Err(format!("cannot export slot {slot}: it has 4 GiB or more").into());
        }
        Ok([&length.to_be_bytes()[..], &bytes[..]].concat().into())
    }

    /// Handles `prepare` and `catch_up`.
    pub(super) async fn copy(&self, call: &Slots, cursor: Option<&str>) -> Result<(), Error> {
        self.change_table(call, |table| {
            let mut slots = call.slots.iter();
            slots.try_for_each(|slot| table.check_not_served(*slot))
        })??;
        let source = call.source.as_ref();
        let source = source.ok_or_else(|| invalid("the call names no source"))?;
        // A request from an earlier term must not write to the copy.
        self.wait_until_idle(&call.session, &call.slots).await?;
        for slots in call.slots.chunks(MAX_SLOTS_PER_EXPORT) {
            self.copy_batch(call, slots, &source.service, cursor)
                .await?;
        }
        Ok(())
    }

    async fn copy_batch(
        &self,
        call: &Slots,
        slots: &[Slot],
        source: &Endpoint,
        cursor: Option<&str>,
    ) -> Result<(), Error> {
        let session = call.session.as_str();
        let digests = self.digests(session, slots)?;
        let request = serde_json::to_vec(&ExportRequest {
            ring: call.ring.clone(),
            slots: slots.to_vec(),
            digests: digests.iter().map(|held| held.map(hex::encode)).collect(),
            cursor: cursor.map(str::to_owned),
        })?;
        let mut reader = self
            .receive(session, source, self.open(source, request))
            .await?;
        for (at, slot) in slots.iter().enumerate() {
            let bytes = self.receive(session, source, reader.read_slot()).await?;
            let _writing = self.inner.writing.lock().await;
            if let Some(bytes) = bytes {
                self.replace_slot(session, *slot, bytes).await?;
            } else if digests[at].is_none() || self.digests(session, &[*slot])? != [digests[at]] {
                let reason =
                    format!("{source} skipped slot {slot}, but this node has no such copy");
                return Err(reason.into());
            }
        }
        self.receive(session, source, reader.finish()).await
    }

    async fn open(&self, source: &Endpoint, request: Vec<u8>) -> Result<Reader, Error> {
        let chunks = self.inner.peers.export(source, request.into()).await?;
        let buffer = BytesMut::new();
        Ok(Reader { chunks, buffer })
    }

    /// The digests of the slots that are unchanged since their import.
    fn digests(&self, session: &str, slots: &[Slot]) -> Result<Vec<Option<[u8; 32]>>, Error> {
        let table = self.table_in(session)?;
        let digests = slots
            .iter()
            .map(|slot| match table.slots.get(slot)?.contents {
                Contents::Imported(digest) => Some(digest),
                _ => None,
            });
        Ok(digests.collect())
    }

    /// The caller holds the write lock.
    async fn replace_slot(&self, session: &str, slot: Slot, bytes: Bytes) -> Result<(), Error> {
        let digest = digest_of(&bytes);
        self.delete_slot(session, slot).await?;
        if !bytes.is_empty() {
            let imported = self.inner.state.import(slot, bytes).await;
            imported.map_err(|error| format!("cannot import slot {slot}: {error}"))?;
        }
        self.set_contents(slot, Contents::Imported(digest));
        Ok(())
    }

    /// Waits for the source until the session ends, so that a frozen source leaks no task.
    async fn receive<T>(
        &self,
        session: &str,
        source: &Endpoint,
        step: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let table = &self.inner.table;
        tokio::select! {
            biased;
            ended = table.wait(|table| table.check_session(session).err()) => Err(ended),
            result = step => result.map_err(|error| format!("cannot copy from {source}: {error}").into()),
        }
    }
}
