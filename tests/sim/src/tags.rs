//! Clients that run transactions on a few shared tags, and one that exports and imports them.

use std::{collections::BTreeMap, num::NonZeroUsize, time::Duration};

use annulus_checker::serial::{self, Response, Transfer};
use annulus_kv::{
    Entry, KvClient, KvClientConfig, TxnRequest,
    backup::{self, BackupError, Item, Options},
};
use bytes::Bytes;
use tokio::time::sleep;

use crate::{export, judge::Span, load::ClientPlan, net, run::until, world::World};

const TAGS: [&str; 4] = ["t0", "t1", "t2", "t3"];
/// Only the client that imports it uses this tag.
const RESTORED: &str = "restored";
const TELLERS: usize = 3;
const ACCOUNTS: [&str; 3] = ["a", "b", "c"];
const TIMEOUT: Duration = Duration::from_secs(2);
const AUDIT_WITHIN: Duration = Duration::from_secs(120);

const COMMIT: &str = "transaction";
const CONFLICT: &str = "transaction whose condition failed";
const UNKNOWN: &str = "transaction with an unknown outcome";
const EXPORT: &str = "export of tags";
const IMPORT: &str = "import of a tag";
/// The names of the outcomes in the coverage statistics.
pub const KINDS: [&str; 5] = [COMMIT, CONFLICT, UNKNOWN, EXPORT, IMPORT];

/// What the clients of tags share with the test driver.
#[derive(Clone, Debug, Default)]
pub struct History {
    calls: BTreeMap<&'static str, Vec<(Span, Response)>>,
    /// Tells the clients to stop.
    is_over: bool,
    stopped: usize,
    verdict: Option<Result<(), String>>,
}

/// Starts the clients.
pub fn install(world: &mut World<'_>) {
    for _ in 0..TELLERS {
        world.add_program(tell);
    }
    world.add_program(back_up);
}

/// Stops the clients, and checks their history against the final logs.
///
/// # Errors
/// A violation, or the tags cannot be read.
pub fn audit(world: &mut World<'_>) -> Result<(), String> {
    world.shared.with(|state| state.tags.is_over = true);
    let verdict = |world: &World<'_>| world.shared.with(|state| state.tags.verdict.clone());
    until(world, AUDIT_WITHIN, "the audit of the tags", |world| {
        verdict(world).is_some()
    })?;
    verdict(world).unwrap_or(Ok(()))
}

struct Client {
    plan: ClientPlan,
    kv: KvClient,
    random: fastrand::Rng,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_end().to_owned()
}

/// What the rows of a tag show. A value that is no number gives a state that no log explains.
fn state_of(rows: &[Entry]) -> (u64, BTreeMap<String, i64>) {
    let number = |value: &Bytes| text(value).parse().unwrap_or(i64::MIN);
    let balance =
        |(key, value): &Entry| Some((text(key.strip_prefix(b"balance/")?), number(value)));
    let count = rows.iter().find(|(key, _)| key == "count");
    (
        count.map_or(0, |(_, value)| number(value) as u64),
        rows.iter().filter_map(balance).collect(),
    )
}

/// Reads the balances and the count, which sort before the log.
fn reading(tag: &str) -> TxnRequest {
    TxnRequest::new(tag)
        .list("balance/", "", 100)
        .list("count", "", 1)
}

impl Client {
    fn start(plan: ClientPlan) -> turmoil::Result<Self> {
        let config = KvClientConfig {
            deadline: TIMEOUT,
            dial: net::client_dial(),
            ..KvClientConfig::default()
        };
        let kv = KvClient::with_config(plan.watch()?, config);
        let random = fastrand::Rng::with_seed(plan.seed);
        Ok(Self { plan, kv, random })
    }

    /// Pauses, and returns whether to go on.
    async fn pause(&mut self, longest: Duration) -> bool {
        let slowdown = if self.plan.shared.with(|state| state.light_load) {
            4
        } else {
            1
        };
        sleep((longest * slowdown).mul_f64(self.random.f64())).await;
        !self.plan.shared.with(|state| state.tags.is_over)
    }

    fn note(&self, tag: &'static str, span: Span, response: Response) {
        self.plan
            .record
            .say(&self.plan.host(), &format!("{tag}: {response:?}"));
        self.plan.shared.with(|state| {
            state
                .tags
                .calls
                .entry(tag)
                .or_default()
                .push((span, response))
        });
    }

    fn count(&self, kind: &'static str) {
        self.plan.shared.with(|state| state.drawn.insert(kind));
    }

    async fn transfer(&mut self, tag: &'static str, id: String) {
        let begin = self.plan.seen.now();
        let Ok(read) = self.kv.txn(reading(tag)).await else {
            return;
        };
        let (count, mut balances) = state_of(&read.lists.concat());
        let span = Span {
            begin,
            end: self.plan.seen.now(),
        };
        self.note(
            tag,
            span,
            Response::Read {
                count,
                balances: balances.clone(),
            },
        );
        let [from, to] = [(); 2].map(|()| ACCOUNTS[self.random.usize(..ACCOUNTS.len())]);
        // The padding makes about every third commit spill.
        let entry = format!("{id} {from} {to}{}", " ".repeat(self.random.usize(..600)));
        let mut request = reading(tag)
            .when("count", (count > 0).then(|| count.to_string().into()))
            .put("count", (count + 1).to_string())
            .put(format!("log/{:08}", count + 1), entry);
        for (account, change) in [(from, -1), (to, 1)] {
            let (key, balance) = (
                format!("balance/{account}"),
                balances.entry(account.to_owned()).or_default(),
            );
            *balance += change;
            request = match *balance {
                0 => request.delete(key),
                balance => request.put(key, balance.to_string()),
            };
        }
        let begin = self.plan.seen.now();
        let (kind, response) = match self.kv.txn(request).await {
            Ok(result) if result.succeeded => (Some(COMMIT), Response::Applied(id, count + 1)),
            Ok(result) => {
                let (count, balances) = state_of(&result.lists.concat());
                (Some(CONFLICT), Response::Read { count, balances })
            }
            Err(error) if error.is_unknown() => (Some(UNKNOWN), Response::Unknown(id)),
            Err(_) => (None, Response::Refused(id)),
        };
        kind.into_iter().for_each(|kind| self.count(kind));
        self.note(
            tag,
            Span {
                begin,
                end: self.plan.seen.now(),
            },
            response,
        );
    }

    /// Repeats a request that is safe to repeat, and returns its first list.
    async fn insist(&self, request: TxnRequest) -> Vec<Entry> {
        loop {
            match self.kv.txn(request.clone()).await {
                Ok(result) => return result.lists.concat(),
                Err(_) => sleep(TIMEOUT / 4).await,
            }
        }
    }

    /// Exports the ring, which reads each tag at some moment, and restores one tag after a change.
    async fn round_trip(&mut self, round: u64) -> Result<(), String> {
        let rows = |name: &str| {
            let put =
                |request: TxnRequest, row| request.put(format!("{name}{row}"), round.to_string());
            (0..3).fold(TxnRequest::new(RESTORED), put)
        };
        // The condition keeps an attempt with an unknown outcome from taking effect later.
        let current = self
            .insist(TxnRequest::new(RESTORED).list("kept0", "", 1))
            .await
            .pop();
        self.insist(rows("kept").when("kept0", current.map(|(_, value)| value)))
            .await;
        let (mut options, mut file, begin) = (Options::default(), Vec::new(), self.plan.seen.now());
        options.concurrency = NonZeroUsize::MIN;
        options.stall_timeout = Duration::from_secs(3_600);
        match backup::export(&self.kv, &mut file, options, |_| {}).await {
            Ok(_) => self.count(EXPORT),
            Err(BackupError::Renumbered) => return Ok(()),
            Err(error) => return Err(format!("EXPORT: {error}")),
        }
        let (span, mut exported) = (
            Span {
                begin,
                end: self.plan.seen.now(),
            },
            export::parse_tags(&file),
        );
        for tag in TAGS {
            let rows = exported.remove(tag).unwrap_or_default();
            let (count, balances) = state_of(&rows);
            if rows
                .iter()
                .filter(|(key, _)| key.starts_with(b"log/"))
                .count() as u64
                != count
            {
                return Err(format!("SERIAL: the export tore {tag}: {rows:?}"));
            }
            self.note(tag, span, Response::Read { count, balances });
        }
        self.insist(rows("added").when("added0", None).delete("kept1"))
            .await;
        let wanted = |item: Item<'_>| item == Item::Tag(RESTORED.as_bytes());
        let imported = backup::import_selected(&self.kv, &file[..], options, wanted, |_| {}).await;
        imported.map_err(|error| format!("IMPORT: {error}"))?;
        self.count(IMPORT);
        match self
            .insist(TxnRequest::new(RESTORED).list("", "", 100))
            .await
        {
            found if Some(&found) == exported.get(RESTORED) => Ok(()),
            found => Err(format!(
                "SERIAL: the import of round {round} left {found:?}"
            )),
        }
    }

    async fn judge(&self) -> Result<(), String> {
        for tag in TAGS {
            let begin = self.plan.seen.now();
            let rows = self
                .insist(TxnRequest::new(tag).list("", "", u32::MAX))
                .await;
            let (count, balances) = state_of(&rows);
            self.note(
                tag,
                Span {
                    begin,
                    end: self.plan.seen.now(),
                },
                Response::Read { count, balances },
            );
            let transfer = |(_, entry): &Entry| {
                let mut words = entry.split(|byte| *byte == b' ').map(text);
                let [id, from, to] = [(); 3].map(|()| words.next().unwrap_or_default());
                Transfer {
                    id,
                    from,
                    to,
                    amount: 1,
                }
            };
            let log: Vec<Transfer> = rows
                .iter()
                .filter(|(key, _)| key.starts_with(b"log/"))
                .map(transfer)
                .collect();
            let checked = self
                .plan
                .shared
                .with(|state| serial::check(&log, &state.tags.calls[tag]));
            checked.map_err(|violation| format!("{violation}, in {tag}"))?;
        }
        Ok(())
    }
}

async fn tell(plan: ClientPlan) -> turmoil::Result {
    let (mut client, mut number) = (Client::start(plan)?, 0);
    while client.pause(Duration::from_millis(150)).await {
        number += 1;
        let (tag, id) = (
            TAGS[client.random.usize(..TAGS.len())],
            format!("{}-{number}", client.plan.id),
        );
        client.transfer(tag, id).await;
    }
    client.plan.shared.with(|state| state.tags.stopped += 1);
    std::future::pending().await
}

async fn back_up(plan: ClientPlan) -> turmoil::Result {
    let (mut client, mut round) = (Client::start(plan)?, 0);
    while client.pause(Duration::from_secs(8)).await {
        round += 1;
        client.round_trip(round).await?;
    }
    while client.plan.shared.with(|state| state.tags.stopped) < TELLERS {
        sleep(TIMEOUT / 4).await;
    }
    let verdict = client.judge().await;
    client
        .plan
        .shared
        .with(|state| state.tags.verdict = Some(verdict));
    std::future::pending().await
}
