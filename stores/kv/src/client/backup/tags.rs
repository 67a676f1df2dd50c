//! Imports tags, part by part.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU64,
    time::Duration,
};

use annulus_client::{CallError, CallKind, Deadline, Reach, Target};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{BackupError, EmptyRing, IMPORT_RETRY_DELAY, Options, Totals};
use crate::{
    Error, KvClient,
    client::{call_error, stamp_and_timeout, txn::classify_level_8},
    engine::successor,
    pb::{self, export_client::ExportClient},
    refused::{CHANGED, Cause, Refused},
};

/// How many tags are written at once for each unit of [`Options::concurrency`]. Most tags are far smaller than a block.
const TAGS_PER_BLOCK: usize = 16;

const TO_OWNER: CallKind = CallKind {
    reach: Reach::Owner,
    repeatable: true,
};

/// A tag's running import.
struct Open {
    id: NonZeroU64,
    /// The keys below this one have been replaced.
    from: Bytes,
}

/// What a node has done with a part.
enum Step {
    Done,
    /// The range had too many keys, so the part continues at this one.
    ContinuesAt(Bytes),
    /// The tag has changed since the ring was empty.
    Skipped,
}

/// Where a tag's import stands after a part.
enum Tag {
    Open(Open),
    Whole,
    Skipped,
}

pub(super) struct TagImporter<'a> {
    client: &'a KvClient,
    options: Options,
    empty: Option<&'a EmptyRing>,
    open: BTreeMap<Bytes, Open>,
    /// The skipped tags whose last part is still to come.
    skipping: BTreeSet<Bytes>,
}

impl<'a> TagImporter<'a> {
    pub fn new(client: &'a KvClient, options: Options, empty: Option<&'a EmptyRing>) -> Self {
        Self {
            client,
            options,
            empty,
            open: BTreeMap::new(),
            skipping: BTreeSet::new(),
        }
    }

    /// Writes the parts of each tag in order. Also returns the tags that it has skipped.
    pub async fn write(
        &mut self,
        parts: Vec<pb::TagPart>,
    ) -> Result<(Totals, Vec<Bytes>), BackupError> {
        let mut by_tag = BTreeMap::<Bytes, Vec<pb::TagPart>>::new();
        for part in parts {
            if !self.skipping.contains(&part.tag) {
                by_tag.entry(part.tag.clone()).or_default().push(part);
            } else if part.is_last {
                self.skipping.remove(&part.tag);
            }
        }
        let (client, options) = (self.client, self.options);
        let mut writes = Vec::new();
        for (tag, parts) in by_tag {
            let mut state = self.open.remove(&tag).map_or(Tag::Whole, Tag::Open);
            let empty_at = self.empty.map(|empty| empty.position_of(&tag));
            writes.push(async move {
                let has_ended = parts.last().is_some_and(|part| part.is_last);
                let mut totals = Totals::default();
                for part in parts {
                    let open = match state {
                        Tag::Open(open) => Some(open),
                        Tag::Whole => None,
                        Tag::Skipped => break,
                    };
                    for entry in &part.entries {
                        totals.count(&entry.key, &entry.value);
                    }
                    totals.tags += u64::from(part.is_last);
                    state = write_part(client, part, open, empty_at, options.stall_timeout).await?;
                }
                Ok::<_, Error>((tag, state, totals, has_ended))
            });
        }
        let writes =
            stream::iter(writes).buffer_unordered(options.concurrency.get() * TAGS_PER_BLOCK);
        let written: Result<Vec<_>, Error> = writes.try_collect().await;
        let written = written.map_err(|error| BackupError::Client(Box::new(error)))?;
        let (mut all, mut skipped) = (Totals::default(), Vec::new());
        for (tag, state, totals, has_ended) in written {
            match state {
                Tag::Open(open) => drop(self.open.insert(tag, open)),
                Tag::Whole => {}
                Tag::Skipped => {
                    self.skipping.extend((!has_ended).then(|| tag.clone()));
                    skipped.push(tag);
                    continue;
                }
            }
            all.add(totals);
        }
        Ok((all, skipped))
    }
}

/// Fails unless the client's ring takes tags.
pub(super) async fn check_supported(client: &KvClient) -> Result<(), Error> {
    let tag = Bytes::from_static(b"probe");
    let request = &pb::ImportTagRequest {
        part: Some(pb::TagPart {
            tag: tag.clone(),
            ..Default::default()
        }),
        dry_run: true,
        ..Default::default()
    };
    let call = |target| async move { send(client, &target, request.clone()).await };
    let checked = client.router.call_as(TO_OWNER, &tag, client.deadline, call);
    Ok(checked.await.map(drop)?)
}

async fn write_part(
    client: &KvClient,
    mut part: pb::TagPart,
    open: Option<Open>,
    empty_at: Option<pb::Version>,
    stall_timeout: Duration,
) -> Result<Tag, Error> {
    let mut open = open.unwrap_or_else(|| Open {
        id: NonZeroU64::new(fastrand::u64(..)).unwrap_or(NonZeroU64::MIN),
        from: Bytes::new(),
    });
    // A tag that begins again keeps its ID, by which the node knows that its keys are this import's.
    if part.is_first {
        open.from.clear();
    }
    let mut give_up = Deadline::from(stall_timeout);
    loop {
        let request = &pb::ImportTagRequest {
            part: Some(part.clone()),
            from: open.from.clone(),
            import_id: open.id.get(),
            empty_at,
            ..Default::default()
        };
        let call = |target| async move { send(client, &target, request.clone()).await };
        let next = client
            .router
            .call_as(TO_OWNER, &part.tag, client.deadline, call)
            .await;
        match next.map_err(Error::from) {
            Ok(Step::Skipped) => return Ok(Tag::Skipped),
            Ok(Step::ContinuesAt(next)) => {
                part.entries.retain(|entry| entry.key >= next);
                (part.is_first, open.from, give_up) = (false, next, Deadline::from(stall_timeout));
            }
            Ok(Step::Done) => {
                open.from = part
                    .entries
                    .last()
                    .map_or(open.from, |last| successor(&last.key));
                return Ok(if part.is_last {
                    Tag::Whole
                } else {
                    Tag::Open(open)
                });
            }
            Err(error)
                if (error.is_retryable() || error.is_unknown()) && !give_up.left().is_zero() =>
            {
                tokio::time::sleep(IMPORT_RETRY_DELAY).await;
            }
            Err(error) => return Err(error),
        }
    }
}

async fn send(
    client: &KvClient,
    target: &Target,
    mut request: pb::ImportTagRequest,
) -> Result<Step, CallError> {
    (request.stamp, request.timeout_ms) = stamp_and_timeout(target);
    let response = ExportClient::new(client.channel(target)?)
        .import_tag(request)
        .await;
    let response = response.map_err(|status| match classify_level_8(&status) {
        // The import would otherwise retry for minutes.
        CallError::Unavailable(cause) if status.code() == tonic::Code::Unimplemented => {
            CallError::Failed(cause)
        }
        error => error,
    })?;
    let response = response.into_inner();
    client.refresh_if_behind(target, response.epoch);
    match response.refused.map(Refused::from) {
        Some(Refused {
            cause: Cause::Invalid { name, .. },
            ..
        }) if name == CHANGED => Ok(Step::Skipped),
        Some(refused) => Err(call_error(refused)),
        None => Ok(response.next.map_or(Step::Done, Step::ContinuesAt)),
    }
}
