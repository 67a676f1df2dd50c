//! A client that exports the ring under load and faults.
//!
//! An export promises a linearizable read of every key at some moment between its start and its end. It is
//! recorded as exactly that, so the history checker finds a missing, stale or unacknowledged value.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
    time::Duration,
};

use annulus_kv::{
    Entry, KvClient, KvClientConfig,
    backup::{self, BackupError, Options},
};
use bytes::Buf as _;

use crate::{
    judge::{Act, Answer, Observation, Operation, Outcome, Span, Value},
    layouts::Layouts,
    load::{ClientPlan, read_back},
    net,
};

const EXPORT: &str = "export";
const ACROSS_EPOCHS: &str = "export across a change of the ring";
const IN_INCIDENT: &str = "export during an incident";
/// The names of completed exports in the coverage statistics.
pub const KINDS: [&str; 3] = [EXPORT, ACROSS_EPOCHS, IN_INCIDENT];

/// The most exports during the short faults, and the longest pause before each, in ms.
const EARLY_EXPORTS: (usize, u64) = (4, 3_000);
/// One more export starts within this time after the incident begins, in ms.
const LAST_EXPORT_WITHIN_MS: u64 = 8_000;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer than any run, so that an export waits for every fault to end.
const STALL_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The sizes of the file's magic and format number, and of a frame's checksum.
const PREAMBLE_BYTES: usize = 12;
const CHECKSUM_BYTES: usize = 8;
const BLOCK_FRAME: u8 = 2;
const TAGS_FRAME: u8 = 4;
const FIRST_PART: u8 = 1;

/// Exports the ring a few times, and then only keeps watching it.
///
/// # Errors
/// An export failed for an undocumented reason, or its file is invalid or has a key twice.
pub async fn run(plan: ClientPlan, layouts: Layouts) -> turmoil::Result {
    let config = KvClientConfig {
        deadline: ATTEMPT_TIMEOUT,
        dial: net::client_dial(),
        ..KvClientConfig::default()
    };
    let kv = KvClient::with_config(plan.watch()?, config);
    let mut random = fastrand::Rng::with_seed(plan.seed);
    let mut left = EARLY_EXPORTS.0;
    // The load stays light from the start of the incident on.
    while !plan.shared.with(|state| state.light_load) {
        tokio::time::sleep(POLL_INTERVAL).await;
        if left > 0 && plan.shared.with(|state| state.writes > 0) {
            left -= 1;
            tokio::time::sleep(Duration::from_millis(random.u64(..EARLY_EXPORTS.1))).await;
            export(&plan, &kv, layouts, random.usize(1..=3)).await?;
        }
    }
    tokio::time::sleep(Duration::from_millis(random.u64(..LAST_EXPORT_WITHIN_MS))).await;
    export(&plan, &kv, layouts, random.usize(1..=3)).await?;
    plan.shared.with(|state| state.exports = false);
    std::future::pending().await
}

async fn export(
    plan: &ClientPlan,
    kv: &KvClient,
    layouts: Layouts,
    concurrency: usize,
) -> Result<(), String> {
    let say = |what: &str| plan.record.say(&plan.host(), what);
    let mut options = Options::default();
    options.concurrency = NonZeroUsize::new(concurrency).unwrap_or(NonZeroUsize::MIN);
    options.stall_timeout = STALL_TIMEOUT;
    let in_incident = plan.shared.with(|state| state.incident);
    say("export begins");
    let (begin, mut file) = (plan.seen.now(), Vec::<u8>::new());
    let summary = match backup::export(kv, &mut file, options, |_| {}).await {
        Ok(summary) => summary,
        Err(error) => {
            say(&format!("export failed: {error}"));
            return match error {
                BackupError::Renumbered if layouts.repartitions || layouts.doubles => Ok(()),
                // The client has not received the bootstrapped ring yet.
                BackupError::Client(_) | BackupError::NoOwner { .. } => Ok(()),
                _ => Err(format!("EXPORT: {error}")),
            };
        }
    };
    let end = plan.seen.now();
    let verified = backup::verify(file.as_slice(), |_| {}).await;
    verified.map_err(|error| format!("EXPORT: {error}"))?;
    let values = parse(&file)?;
    say(&format!("exported {} keys", values.len()));
    let mut keys: BTreeSet<String> = values.keys().cloned().collect();
    for seen in plan.seen.so_far().observations {
        if let Observation::Operation(operation) = seen {
            keys.insert(operation.key);
        }
    }
    for key in keys {
        let outcome = Outcome::Ok(Answer {
            value: values.get(&key).copied(),
            version: None,
            epoch: summary.epoch,
        });
        plan.seen.note(Observation::Operation(Operation {
            client: plan.id,
            key,
            slot: None,
            act: Act::Get,
            span: Span { begin, end },
            outcome,
        }));
    }
    let changed = kv.ring().current().map(|ring| ring.epoch()) > Some(summary.epoch);
    plan.shared.with(|state| {
        state.drawn.insert(EXPORT);
        state.drawn.extend(changed.then_some(ACROSS_EPOCHS));
        state.drawn.extend(in_incident.then_some(IN_INCIDENT));
    });
    Ok(())
}

/// The payloads of a verified file's frames of one kind, by the format that the manual gives.
fn frames(file: &[u8], wanted: u8) -> Vec<&[u8]> {
    let (mut frames, mut payloads) = (&file[PREAMBLE_BYTES..], Vec::new());
    while !frames.is_empty() {
        let (kind, length) = (frames.get_u8(), frames.get_u32() as usize);
        payloads.extend((kind == wanted).then_some(&frames[..length]));
        frames = &frames[length + CHECKSUM_BYTES..];
    }
    payloads
}

fn record(payload: &mut &[u8]) -> Entry {
    let lengths = (payload.get_u32() as usize, payload.get_u32() as usize);
    (
        payload.copy_to_bytes(lengths.0),
        payload.copy_to_bytes(lengths.1),
    )
}

/// The plain keys of a verified file.
pub(crate) fn parse(file: &[u8]) -> Result<BTreeMap<String, Value>, String> {
    let mut values = BTreeMap::new();
    for mut payload in frames(file, BLOCK_FRAME) {
        while !payload.is_empty() {
            let (key, value) = record(&mut payload);
            let key = String::from_utf8_lossy(&key);
            if values.insert(key.to_string(), read_back(&value)).is_some() {
                return Err(format!("EXPORT: the file has {key} twice"));
            }
        }
    }
    Ok(values)
}

/// The tags of a verified file.
pub(crate) fn parse_tags(file: &[u8]) -> BTreeMap<String, Vec<Entry>> {
    let mut tags = BTreeMap::<String, Vec<Entry>>::new();
    for mut payload in frames(file, TAGS_FRAME) {
        while !payload.is_empty() {
            let (flags, length, count) = (payload.get_u8(), payload.get_u32(), payload.get_u32());
            let tag = payload.copy_to_bytes(length as usize);
            let rows = tags
                .entry(String::from_utf8_lossy(&tag).into_owned())
                .or_default();
            if flags & FIRST_PART != 0 {
                rows.clear();
            }
            rows.extend((0..count).map(|_| record(&mut payload)));
        }
    }
    tags
}
