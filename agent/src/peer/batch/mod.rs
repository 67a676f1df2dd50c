//! `Peer.ReadBatch`: concurrent copies, tails or digests of many slots share one RPC.
//!
//! No timer is involved: a batch holds the reads that queued while earlier ones were in flight. Each
//! read keeps its own stamp, admission check and result. A slot larger than one chunk, or a peer that
//! lacks the RPC, uses the per-slot RPC.

use annulus_proto::v1::{PeerStamp, slot_read::Read};

use crate::context::throttle::reads::Kind;

mod client;
mod server;

/// The maximum number of reads in one batch. Part of the protocol.
const MAX_READS: usize = 64;

fn kind(read: &Read) -> Kind {
    match read {
        Read::Pull(_) => Kind::Copy,
        Read::Tail(_) | Read::FencedTail(_) => Kind::Tail,
        Read::Digest(_) => Kind::Digest,
    }
}

pub(super) fn stamp(read: &Read) -> Option<&PeerStamp> {
    match read {
        Read::Pull(request) => request.stamp.as_ref(),
        Read::Tail(request) => request.stamp.as_ref(),
        Read::FencedTail(request) => request.stamp.as_ref(),
        Read::Digest(request) => request.stamp.as_ref(),
    }
}
