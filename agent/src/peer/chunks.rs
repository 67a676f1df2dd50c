//! Packs records and differences into messages of bounded size.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_ring::{Position, Slot};

use super::{CHUNK_BYTES, CHUNK_RECORDS, message};
use crate::{
    store::{
        Copy, Cut, RangeStore, Record, StoreError,
        tree::{self, Difference, RecordSummary},
    },
    types::simulated,
};

/// Sends chunks until `send` returns false. The last one, which may be empty, carries the cut.
pub(super) fn send_chunks(
    cut: Cut,
    mut send: impl FnMut(Vec<Record>, Option<Position>) -> bool,
) -> Result<(), StoreError> {
    let (mut chunk, mut bytes) = (Vec::new(), 0);
    for record in cut.records {
        let record = record?;
        let more = record.payload_bytes();
        if !chunk.is_empty()
            && (bytes + more > CHUNK_BYTES || chunk.len() >= simulated::page_records(CHUNK_RECORDS))
        {
            if !send(std::mem::take(&mut chunk), None) {
                return Ok(());
            }
            bytes = 0;
        }
        bytes += more;
        chunk.push(record);
    }
    send(chunk, Some(cut.position));
    Ok(())
}

/// Sends the entries of `held` whose version differs from the live replica's, in bounded chunks.
pub(super) fn sift(
    store: &dyn RangeStore,
    slot: Slot,
    held: Vec<v1::KeyVersion>,
    mut send: impl FnMut(Vec<v1::Stray>) -> bool,
) -> Result<(), StoreError> {
    let (mut chunk, mut bytes) = (Vec::new(), 0);
    for (at, held) in (0..).zip(held) {
        let instead = store.find(slot, Copy::Live, &held.key)?;
        let version = held.version.map(Position::from);
        if instead.as_ref().map(|record| record.version) == version {
            continue;
        }
        let more = instead.as_ref().map_or(0, Record::payload_bytes);
        if !chunk.is_empty() && bytes + more > CHUNK_BYTES {
            if !send(std::mem::take(&mut chunk)) {
                return Ok(());
            }
            bytes = 0;
        }
        bytes += more;
        let instead = instead.map(message);
        chunk.push(v1::Stray { at, instead });
    }
    if !chunk.is_empty() {
        send(chunk);
    }
    Ok(())
}

/// Sends the differences between the records of `cut` in `leaves` and the caller's `summaries`, in
/// bounded chunks. `send` also gets each chunk's payload size, and returns false to stop.
pub(super) fn compare(
    cut: Cut,
    depth: u32,
    leaves: &BTreeSet<u32>,
    summaries: Vec<RecordSummary>,
    mut send: impl FnMut(usize, v1::CompareChunk) -> bool,
) -> Result<(), StoreError> {
    let mut chunk = Differences::new(cut.position);
    let mut read_on = true;
    tree::compare(cut.records, depth, leaves, summaries, |difference| {
        if chunk.is_full_for(&difference) {
            read_on = send(chunk.bytes, chunk.take());
        }
        chunk.push(difference);
        read_on
    })?;
    send(chunk.bytes, chunk.take());
    Ok(())
}

/// Accumulates differences into one response chunk.
struct Differences {
    cut: Position,
    bytes: usize,
    chunk: v1::CompareChunk,
}

impl Differences {
    fn new(cut: Position) -> Self {
        Self {
            cut,
            bytes: 0,
            chunk: v1::CompareChunk::default(),
        }
    }

    fn count(&self) -> usize {
        self.chunk.missing.len() + self.chunk.strays.len()
    }

    fn is_full_for(&self, more: &Difference) -> bool {
        let full = self.bytes + payload(more) > CHUNK_BYTES || self.count() >= CHUNK_RECORDS;
        full && self.count() > 0
    }

    fn push(&mut self, difference: Difference) {
        self.bytes += payload(&difference);
        match difference {
            Difference::Missing(record) => self.chunk.missing.push(message(record)),
            Difference::Stray { at, instead } => {
                let instead = instead.map(message);
                self.chunk.strays.push(v1::Stray { at, instead });
            }
        }
    }

    /// Returns the chunk and starts an empty one.
    fn take(&mut self) -> v1::CompareChunk {
        self.bytes = 0;
        let chunk = std::mem::take(&mut self.chunk);
        v1::CompareChunk {
            cut: Some(self.cut.into()),
            ..chunk
        }
    }
}

fn payload(difference: &Difference) -> usize {
    match difference {
        Difference::Missing(record) => record.payload_bytes(),
        Difference::Stray { instead, .. } => instead.as_ref().map_or(0, Record::payload_bytes),
    }
}

#[cfg(test)]
mod tests {
    use annulus_ring::Epoch;
    use bytes::Bytes;

    use super::*;

    #[test]
    fn records_are_sent_in_bounded_chunks_and_the_last_chunk_carries_the_cut_position() {
        let position = Position::new(Epoch(1), 5_000);
        let records = (0..2_500).map(|n: u32| {
            let value = Bytes::from(vec![0; if n == 7 { CHUNK_BYTES * 2 } else { 10 }]);
            let version = Position::new(Epoch(1), u64::from(n) + 1);
            Ok(Record {
                key: Bytes::from(n.to_string()),
                version,
                value: Some(value),
            })
        });
        let cut = Cut {
            position,
            records: Box::new(records),
        };
        let mut sent = Vec::new();
        send_chunks(cut, |chunk, cut| {
            let bytes: usize = chunk.iter().map(Record::payload_bytes).sum();
            assert!(chunk.len() == 1 || bytes <= CHUNK_BYTES);
            sent.push((chunk.len(), cut));
            true
        })
        .unwrap();
        assert_eq!(sent.iter().map(|(count, _)| count).sum::<usize>(), 2_500);
        assert!(sent.iter().all(|(count, _)| *count <= CHUNK_RECORDS));
        let cuts: Vec<_> = sent.iter().filter_map(|(_, cut)| *cut).collect();
        assert_eq!(
            (cuts, sent.last().unwrap().1),
            (vec![position], Some(position))
        );
    }
}
