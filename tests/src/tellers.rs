//! Callers of the ledger example, whose history is checked for strict serializability.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use annulus_checker::serial::{self, Response, Transfer};
use annulus_client::Client;
use annulus_ledger::{api::TransferRequest, client::Ledger, node::BANK};
use tokio::task::JoinSet;
use tonic::{Code, Status};

use crate::{
    cluster::CHANGE_TIMEOUT,
    judge::{Moment, Recorder, Span},
    wait::{until, until_true},
};

const TENANTS: usize = 12;
const CALLERS: usize = 6;
const ACCOUNTS: [&str; 4] = [BANK, "a", "b", "c"];
const PAUSE: Duration = Duration::from_millis(20);

/// Running callers.
#[derive(Debug)]
pub struct Tellers {
    shared: Arc<Shared>,
    callers: JoinSet<()>,
}

#[derive(Debug)]
struct Shared {
    ledger: Ledger,
    clock: Recorder,
    history: Mutex<History>,
    acknowledged: [AtomicUsize; TENANTS],
    is_over: AtomicBool,
}

#[derive(Debug, Default)]
struct History {
    calls: BTreeMap<usize, Vec<(Span, Response)>>,
    failures: Vec<Status>,
}

fn tenant(number: usize) -> String {
    format!("tenant-{number}")
}

impl Shared {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history
            .lock()
            .expect("nothing panics while holding it")
    }

    fn note(&self, number: usize, begin: Moment, response: Response) {
        let span = Span {
            begin,
            end: self.clock.now(),
        };
        self.history()
            .calls
            .entry(number)
            .or_default()
            .push((span, response));
    }

    /// Returns whether the transfer was acknowledged.
    async fn transfer(&self, number: usize, request: TransferRequest) -> bool {
        let (begin, id) = (self.clock.now(), request.id.clone());
        match self.ledger.transfer(request).await {
            Ok(entry) => {
                self.note(number, begin, Response::Applied(id, entry.number));
                self.acknowledged[number].fetch_add(1, Relaxed);
                return true;
            }
            Err(status) if status.code() == Code::Unavailable => {
                self.note(number, begin, Response::Refused(id));
                self.history().failures.push(status);
            }
            Err(status) => {
                self.note(number, begin, Response::Unknown(id));
                self.history().failures.push(status);
            }
        }
        false
    }

    /// Reads the log from `from` to its end. The last page's balances are a read of the whole tag.
    async fn read(&self, number: usize, mut from: u64) -> Result<Vec<Transfer>, Status> {
        let mut log = Vec::new();
        loop {
            let begin = self.clock.now();
            let page = self.ledger.statement(&tenant(number), from).await?;
            let (is_last, count) = (
                page.entries.len() < 1_000,
                from - 1 + page.entries.len() as u64,
            );
            log.extend(page.entries.into_iter().map(|entry| {
                let TransferRequest {
                    id,
                    from,
                    to,
                    amount,
                    ..
                } = entry.transfer.unwrap_or_default();
                let amount = if entry.is_declined { 0 } else { amount.into() };
                Transfer {
                    id,
                    from,
                    to,
                    amount,
                }
            }));
            if is_last {
                let balances = page.balances.into_iter().collect();
                self.note(number, begin, Response::Read { count, balances });
                return Ok(log);
            }
            from = count + 1;
        }
    }

    async fn call(self: Arc<Self>, caller: usize) {
        let (mut random, mut read) = (fastrand::Rng::with_seed(caller as u64), [0; TENANTS]);
        for round in (0_u64..).take_while(|_| !self.is_over.load(Relaxed)) {
            tokio::time::sleep(PAUSE).await;
            let number = random.usize(..TENANTS);
            if random.u8(..4) == 0 {
                match self.read(number, read[number] + 1).await {
                    Ok(log) => read[number] += log.len() as u64,
                    Err(status) => self.history().failures.push(status),
                }
                continue;
            }
            let [from, to] = [(); 2].map(|()| ACCOUNTS[random.usize(..ACCOUNTS.len())].to_owned());
            let request = TransferRequest {
                tenant: tenant(number),
                id: format!("{caller}-{round}"),
                from,
                to,
                amount: random.u32(1..50),
            };
            // Some failed transfers are never repeated, so that the history has calls whose outcome stays open.
            while !self.transfer(number, request.clone()).await && random.bool() {}
        }
    }
}

impl Tellers {
    /// Starts the callers.
    #[must_use]
    pub fn start(client: Client) -> Self {
        let shared = Arc::new(Shared {
            ledger: Ledger::new(client),
            clock: Recorder::of("the ledger".to_owned()),
            history: Mutex::default(),
            acknowledged: Default::default(),
            is_over: AtomicBool::new(false),
        });
        let callers = (0..CALLERS)
            .map(|caller| shared.clone().call(caller))
            .collect();
        Self { shared, callers }
    }

    /// Waits until every tenant has acknowledged more transfers.
    pub async fn progress(&self, what: &str) {
        let counts = || {
            self.shared
                .acknowledged
                .iter()
                .map(|count| count.load(Relaxed))
        };
        let before: Vec<usize> = counts().collect();
        let has_more = || counts().zip(&before).all(|(now, before)| now >= before + 2);
        until_true(CHANGE_TIMEOUT, format!("transfers {what}"), has_more).await;
    }

    /// The failed calls since the last call of this.
    #[must_use]
    pub fn take_failures(&self) -> Vec<Status> {
        std::mem::take(&mut self.shared.history().failures)
    }

    /// Stops the callers, and checks each tenant's history and the sum over all. Returns the number of transfers.
    ///
    /// # Panics
    /// At a violation.
    pub async fn check(self) -> usize {
        let Self { shared, callers } = self;
        shared.is_over.store(true, Relaxed);
        callers.join_all().await;
        let (mut transfers, mut issued) = (0, 0);
        for number in 0..TENANTS {
            let read = async || {
                shared
                    .read(number, 1)
                    .await
                    .map_err(|status| status.to_string())
            };
            let log = until(CHANGE_TIMEOUT, "a statement", read).await;
            assert_eq!(
                serial::check(&log, &shared.history().calls[&number]),
                Ok(()),
                "tenant {number}"
            );
            let from_bank = |transfer: &Transfer| {
                transfer.amount
                    * (i64::from(transfer.from == BANK) - i64::from(transfer.to == BANK))
            };
            issued += log.iter().map(from_bank).sum::<i64>();
            transfers += log.len();
        }
        assert_eq!(shared.ledger.total().await.expect("a total"), issued);
        transfers
    }
}
