//! Finds a node's slots and their tags, for background jobs and for calls that cover the whole ring.

use std::{sync::Arc, vec};

use annulus_agent::guard::Place;
use annulus_client::grpc::node::{Numbering, covering};
use annulus_ring::Slot;
use bytes::Bytes;
use futures::{StreamExt as _, future::join_all, stream};
use tonic::{Response, Status, metadata::MetadataMap};

use super::{Caller, Tags, Txn, check_supported, run::Outcome, status};
use crate::{
    limits,
    refused::{Cause, Refused},
};

/// How many tags are listed at a time.
const PAGE_TAGS: usize = 256;
/// How many slots a call reads at once, and how many tags of each. They share their confirmations.
const AT_ONCE: usize = 8;

impl Tags {
    /// The slots that this node owns now, in ascending order.
    #[must_use]
    pub fn owned_slots(&self) -> Vec<Slot> {
        let view = self.node.guard.view();
        let slots = (0..).map(Slot).take(view.slot_count());
        slots.filter(|slot| view.owns(*slot)).collect()
    }

    /// Up to `limit` tags of one of [`Self::owned_slots`], in no useful order. Pass the last one as `after` to continue.
    /// A tag whose keys were all deleted may still be listed. This also reads the slot's plain keys, if it has any.
    ///
    /// # Errors
    /// As for [`Self::read`]. The slot may have left since it was listed.
    pub async fn tags(
        &self,
        slot: Slot,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Bytes>, Status> {
        let view = self.node.guard.view();
        let checked = after.map_or(Ok(()), limits::check_tag).map_err(Cause::from);
        let checked = checked.and_then(|()| check_supported(&self.node.guard));
        checked.map_err(|cause| status(cause.at(view.epoch())))?;
        let after = after.map(Bytes::copy_from_slice);
        let listed = self
            .node
            .list_tags(view.place(slot), after, limit, self.lister());
        listed.await.map_err(status)
    }

    /// One pass over the tags of [`Self::owned_slots`], for a job that repeats. It skips a slot that leaves or cannot be
    /// read, and a slot's next owner may visit the same tags.
    #[must_use]
    pub fn owned_tags(&self) -> OwnedTags {
        OwnedTags {
            tags: self.clone(),
            slots: self.owned_slots().into_iter(),
            rest: None,
            page: vec::IntoIter::default(),
        }
    }

    /// Answers a call of [`RingChannel::ask_every_slot`](annulus_client::grpc::RingChannel::ask_every_slot), whose
    /// metadata is `request`. Runs `read` as in [`Self::read`], for each tag of the call's slots that this node serves.
    ///
    /// The response has one result per tag, and its metadata tells the caller which slots to ask elsewhere. Turn it into
    /// your own with [`Response::map`]. The tags are read at different times.
    ///
    /// # Errors
    /// As for [`Self::read`], or `INVALID_ARGUMENT` for any other call.
    pub async fn read_slots<T: Send + 'static>(
        &self,
        request: &MetadataMap,
        read: impl Fn(&Txn) -> Result<T, Status> + Send + Sync + 'static,
    ) -> Result<Response<Vec<T>>, Status> {
        let refuse = |cause: Cause| status(cause.at(self.node.epoch()));
        check_supported(&self.node.guard).map_err(refuse)?;
        let (view, read) = (self.node.guard.view(), Arc::new(read));
        let map = view.lookup.as_ref().ok_or_else(|| refuse(Cause::Behind))?;
        let slots = Numbering::of(map).asked_slots(request)?;
        let reads = stream::iter(slots).map(|slot| {
            let read = self.read_slot(view.place(slot), read.clone());
            async move { (slot, read.await) }
        });
        let (mut reads, mut covered, mut results) =
            (reads.buffered(AT_ONCE), Vec::new(), Vec::new());
        while let Some((slot, outcome)) = reads.next().await {
            match outcome {
                Ok(read) => results.extend(read?),
                // The call is routed by its first slot, so a refusal of that one makes the router try again.
                Err(Refused { cause, .. })
                    if !covered.is_empty() && !matches!(cause, Cause::Invalid { .. }) =>
                {
                    continue;
                }
                Err(refused) => return Err(status(refused)),
            }
            covered.push(slot);
        }
        Ok(covering(&covered, results))
    }

    async fn read_slot<T: Send + 'static>(
        &self,
        place: Place,
        read: Arc<impl Fn(&Txn) -> Result<T, Status> + Send + Sync + 'static>,
    ) -> Outcome<Vec<T>> {
        let (mut results, mut after) = (Vec::new(), None);
        loop {
            let tags = self
                .node
                .list_tags(place, after, PAGE_TAGS, self.lister())
                .await?;
            for tags in tags.chunks(AT_ONCE) {
                let reads = tags.iter().map(|tag| {
                    let read = read.clone();
                    self.node
                        .read_tag((place, tag), self.lister(), move |txn| read(txn))
                });
                for outcome in join_all(reads).await {
                    match outcome?.1 {
                        Ok(result) => results.push(result),
                        Err(status) => return Ok(Err(status)),
                    }
                }
            }
            after = tags.get(PAGE_TAGS - 1).cloned();
            if after.is_none() {
                return Ok(Ok(results));
            }
        }
    }

    /// A pass over all slots says nothing about which are busy, so it does not count as load.
    fn lister(&self) -> Caller<'_> {
        Caller {
            stamp: None,
            ..self.caller()
        }
    }
}

/// See [`Tags::owned_tags`].
#[derive(Debug)]
pub struct OwnedTags {
    tags: Tags,
    slots: vec::IntoIter<Slot>,
    /// The slot with further pages, and the tag that they follow.
    rest: Option<(Slot, Bytes)>,
    page: vec::IntoIter<Bytes>,
}

impl OwnedTags {
    /// The next tag, or `None` at the end of the pass.
    pub async fn next(&mut self) -> Option<Bytes> {
        while self.page.as_slice().is_empty() {
            let (slot, after) = match self.rest.take() {
                Some((slot, after)) => (slot, Some(after)),
                None => (self.slots.next()?, None),
            };
            let page = self.tags.tags(slot, after.as_deref(), PAGE_TAGS).await;
            let page =
                page.inspect_err(|status| tracing::debug!(%slot, %status, "skipped a slot's tags"));
            let page = page.unwrap_or_default();
            self.rest = page.get(PAGE_TAGS - 1).map(|last| (slot, last.clone()));
            self.page = page.into_iter();
        }
        self.page.next()
    }
}
