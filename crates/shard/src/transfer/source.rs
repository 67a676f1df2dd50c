//! The source's side of a move: answers the target's reads.

use std::{collections::BTreeSet, sync::Arc};

use annulus_mover::Token;
use annulus_ring::Slot;
use bytes::Bytes;
use tokio::time::Instant;

use super::digest::{Digest, row_hash};
use crate::{
    MAX_KEY_BYTES, MAX_VALUE_BYTES,
    error::{StepResult, at_row, fail, storage_failed},
    node::{Live, Node},
    storage::{self, BATCH_BYTES, row_cost, scan_page},
    wire::{ReadRequest, ReadResponse, Row, State, read_request::Page},
};

/// Limits how long one batch holds the node's mutex.
const MAX_CHANGES: usize = 4_096;

pub(crate) async fn serve(node: &Arc<Node>, request: ReadRequest) -> StepResult<ReadResponse> {
    let began = Instant::now();
    let read = node.blocking(move |node| {
        let mut reading = Reading {
            node,
            slot: Slot(request.slot),
            request: &request,
            response: ReadResponse::default(),
            is_fenced: false,
        };
        let page_bytes = match &request.page {
            None => reading.changes().map(|()| 0),
            Some(Page::RowsFrom(from)) => reading.changes().and_then(|()| reading.rows(from)),
            Some(Page::DigestFrom(from)) => reading.digest(from),
        };
        Ok((page_bytes?, reading.is_fenced, reading.response))
    });
    let (page_bytes, is_fenced, mut response) = read.await?;
    // A pause never waits here. Changes are exempt too, so that a slow copy keeps up with the writes.
    if page_bytes > 0 && !is_fenced {
        let read_at = Instant::now();
        node.throttle.pay(page_bytes, began).await;
        response.throttled_micros = read_at.elapsed().as_micros().try_into().unwrap_or(u64::MAX);
    }
    let mut bytes = 0;
    for Row { key, value } in &response.rows {
        let length = value.as_ref().map_or(0, Bytes::len);
        if key.len() > MAX_KEY_BYTES || length > MAX_VALUE_BYTES {
            let problem = format!(
                "a row has a key of {} bytes and a value of {length}, and the limits are {MAX_KEY_BYTES} \
                 and {MAX_VALUE_BYTES}; shrink or delete it",
                key.len()
            );
            return Err(at_row(key, problem));
        }
        bytes += key.len() + length;
    }
    node.metrics.sent_bytes.inc_by(bytes as u64);
    Ok(response)
}

struct Reading<'a> {
    node: &'a Node,
    slot: Slot,
    request: &'a ReadRequest,
    response: ReadResponse,
    is_fenced: bool,
}

impl Reading<'_> {
    /// Checks the request, and notes the slot's state. Only a mover's step may store a token.
    fn admit(&mut self, live: &Live) -> StepResult {
        let (records, slot) = (&live.records, self.slot);
        records.check_identity(&self.request.address.clone().unwrap_or_default())?;
        if !records.has(slot) {
            return fail(format!("it has no record of slot {slot}"));
        }
        records.check_token(&[slot], Token::from(self.request.token.unwrap_or_default()))?;
        let record = records.get(slot);
        if !record.is_source() {
            return fail(format!(
                "slot {slot} is {}, expected serving or fenced",
                record.describe()
            ));
        }
        self.is_fenced = record.state() == State::Fenced;
        Ok(())
    }

    /// Each value is read after its mark, so it is at least as new as the write that made the mark.
    fn changes(&mut self) -> StepResult {
        let (
            ReadRequest {
                tracking,
                acknowledged,
                ..
            },
            slot,
        ) = (self.request, self.slot);
        let mut live = self.node.live();
        self.admit(&live)?;
        self.response.is_quiet = self.is_fenced && live.is_idle(slot);
        let marks = live.tracker.pending(slot, *tracking, *acknowledged)?;
        self.response.newest_change = marks.newest();
        let marks = marks.oldest_first();
        let pending = marks.len();
        let batch: Vec<_> = marks
            .take(MAX_CHANGES)
            .map(|(number, key)| (number, key.clone()))
            .collect();
        drop(live);

        self.response.sequence = *acknowledged;
        let mut bytes = 0;
        for (number, key) in batch {
            if bytes >= BATCH_BYTES {
                break;
            }
            let value = storage::get(&*self.node.storage, slot, &key).map_err(storage_failed)?;
            bytes += row_cost(&key, value.as_deref().unwrap_or_default());
            self.response.rows.push(Row { key, value });
            self.response.sequence = number;
        }
        self.response.has_more_changes = self.response.rows.len() < pending;
        Ok(())
    }

    /// Returns the page's bytes.
    fn page(&mut self, from: &[u8], mut visit: impl FnMut(&[u8], &[u8])) -> StepResult<usize> {
        let asked = usize::try_from(self.request.page_bytes).unwrap_or(usize::MAX);
        let limit = asked.min(match self.is_fenced {
            true => BATCH_BYTES,
            false => self.node.throttle.page_bytes(),
        });
        let (records, mut bytes, mut filed) = (self.node.records(), 0, Ok(()));
        let next = scan_page(&*self.node.storage, self.slot, from, limit, |key, value| {
            bytes += key.len() + value.len();
            if filed.is_ok() {
                filed = records.check_filing(self.slot, key);
            }
            visit(key, value);
        });
        self.response.next = next.map_err(storage_failed)?;
        filed.map(|()| bytes)
    }

    fn rows(&mut self, from: &[u8]) -> StepResult<usize> {
        let mut rows = std::mem::take(&mut self.response.rows);
        let bytes = self.page(from, |key, value| {
            rows.push(Row {
                key: Bytes::copy_from_slice(key),
                value: Some(Bytes::copy_from_slice(value)),
            });
        });
        self.response.rows = rows;
        bytes
    }

    /// A row may differ on the target only if its write is still running or has left a mark. Both are looked up
    /// after the scan, so they include every write that the scan saw.
    fn digest(&mut self, from: &Bytes) -> StepResult<usize> {
        self.admit(&self.node.live())?;
        let mut hashes = Vec::new();
        let bytes = self.page(from, |key, value| {
            hashes.push((key.to_vec(), row_hash(key, value)))
        })?;

        let (
            ReadRequest {
                tracking,
                acknowledged,
                ..
            },
            slot,
        ) = (self.request, self.slot);
        let precedes_end =
            |key: &&Bytes| self.response.next.as_ref().is_none_or(|next| *key < next);
        let mut live = self.node.live();
        let writing = live.keys_being_written(slot).filter(|key| *key >= from);
        let mut unsettled: BTreeSet<Bytes> = writing.filter(precedes_end).cloned().collect();
        let marks = live.tracker.pending(slot, *tracking, *acknowledged)?;
        unsettled.extend(marks.keys_from(from).take_while(precedes_end).cloned());
        drop(live);

        let mut digest = Digest::default();
        for (key, hash) in hashes {
            if !unsettled.contains(key.as_slice()) {
                digest.add(hash);
            }
        }
        if self.is_fenced && unsettled.is_empty() {
            let (mut live, next) = (self.node.live(), self.response.next.clone());
            live.fenced_rows.add_page(slot, from, next, digest);
        }
        self.response.digest = digest.bytes();
        self.response.unsettled = unsettled.into_iter().collect();
        Ok(bytes)
    }
}
