//! Imports tags, part by part.

use std::{collections::BTreeMap, num::NonZeroU64, time::Duration};

use annulus_client::{CallError, CallKind, Deadline, Reach, Target};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{BackupError, IMPORT_RETRY_DELAY, Options, Totals};
use crate::{
    Error, KvClient,
    client::{call_error, stamp_and_timeout, txn::classify_level_8},
    engine::successor,
    pb::{self, export_client::ExportClient},
};

/// How many tags are written at once for each unit of [`Options::concurrency`]. Most tags are far smaller than a block.
const TAGS_PER_BLOCK: usize = 16;

/// A tag's running import.
struct Open {
    id: NonZeroU64,
    /// The keys below this one have been replaced.
    from: Bytes,
}

pub(super) struct TagImporter<'a> {
    client: &'a KvClient,
    options: Options,
    open: BTreeMap<Bytes, Open>,
}

impl<'a> TagImporter<'a> {
    pub fn new(client: &'a KvClient, options: Options) -> Self {
        let open = BTreeMap::new();
        Self {
            client,
            options,
            open,
        }
    }

    /// Writes the parts of each tag in order.
    pub async fn write(&mut self, parts: Vec<pb::TagPart>) -> Result<Totals, BackupError> {
        let (mut by_tag, mut totals) = (
            BTreeMap::<Bytes, Vec<pb::TagPart>>::new(),
            Totals::default(),
        );
        for part in parts {
            part.entries
                .iter()
                .for_each(|entry| totals.count(&entry.key, &entry.value));
            totals.tags += u64::from(part.is_last);
            by_tag.entry(part.tag.clone()).or_default().push(part);
        }
        let (client, options) = (self.client, self.options);
        let mut writes = Vec::new();
        for (tag, parts) in by_tag {
            let mut open = self.open.remove(&tag);
            writes.push(async move {
                for part in parts {
                    open = write_part(client, part, open, options.stall_timeout).await?;
                }
                Ok::<_, Error>(open.map(|open| (tag, open)))
            });
        }
        let writes =
            stream::iter(writes).buffer_unordered(options.concurrency.get() * TAGS_PER_BLOCK);
        let open: Result<Vec<_>, Error> = writes.try_collect().await;
        let open = open.map_err(|error| BackupError::Client(Box::new(error)))?;
        self.open.extend(open.into_iter().flatten());
        Ok(totals)
    }
}

/// Returns the import that the tag's next part continues.
async fn write_part(
    client: &KvClient,
    mut part: pb::TagPart,
    open: Option<Open>,
    stall_timeout: Duration,
) -> Result<Option<Open>, Error> {
    let mut open = open.filter(|_| !part.is_first).unwrap_or_else(|| Open {
        id: NonZeroU64::new(fastrand::u64(..)).unwrap_or(NonZeroU64::MIN),
        from: Bytes::new(),
    });
    let mut give_up = Deadline::from(stall_timeout);
    loop {
        let kind = CallKind {
            reach: Reach::Owner,
            repeatable: true,
        };
        let (sent, at) = (&part, &open);
        let call = |target| async move { request(client, &target, sent, at).await };
        let next = client
            .router
            .call_as(kind, &part.tag, client.deadline, call)
            .await;
        match next.map_err(Error::from) {
            Ok(Some(next)) => {
                part.entries.retain(|entry| entry.key >= next);
                (part.is_first, open.from, give_up) = (false, next, Deadline::from(stall_timeout));
            }
            Ok(None) => {
                open.from = part
                    .entries
                    .last()
                    .map_or(open.from, |last| successor(&last.key));
                return Ok((!part.is_last).then_some(open));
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

async fn request(
    client: &KvClient,
    target: &Target,
    part: &pb::TagPart,
    open: &Open,
) -> Result<Option<Bytes>, CallError> {
    let (stamp, timeout_ms) = stamp_and_timeout(target);
    let request = pb::ImportTagRequest {
        stamp,
        part: Some(part.clone()),
        from: open.from.clone(),
        import_id: open.id.get(),
        timeout_ms,
    };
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
    match response.refused {
        Some(refused) => Err(call_error(refused.into())),
        None => Ok(response.next),
    }
}
