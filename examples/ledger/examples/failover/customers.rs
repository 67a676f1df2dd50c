//! Makes random transfers, and then compares the ledger with what it has acknowledged.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use annulus_ledger::{
    api::{Entry, TransferRequest},
    client::Ledger,
    node::BANK,
};
use futures::future::try_join_all;
use tokio::task::JoinHandle;
use tonic::Code;

use crate::Result;

pub const TENANTS: usize = 16;
const CALLERS: usize = 8;
const ACCOUNTS: [&str; 3] = ["cash", "savings", "taxes"];
const DEPOSIT: u32 = 1_000;

pub fn tenant(number: usize) -> String {
    format!("tenant-{number}")
}

pub struct Customers {
    acknowledged: Vec<Entry>,
    callers: Vec<JoinHandle<Result<Vec<Entry>>>>,
    is_done: Arc<AtomicBool>,
}

impl Customers {
    pub async fn start(ledger: &Ledger) -> Result<Self> {
        let deposits = (0..TENANTS).map(|number| {
            transfer(
                ledger,
                TransferRequest {
                    tenant: tenant(number),
                    id: "deposit".to_owned(),
                    from: BANK.to_owned(),
                    to: ACCOUNTS[0].to_owned(),
                    amount: DEPOSIT,
                },
            )
        });
        let acknowledged = try_join_all(deposits).await?;
        let is_done = Arc::new(AtomicBool::new(false));
        let start = |caller| tokio::spawn(call(ledger.clone(), caller, is_done.clone()));
        let callers = (0..CALLERS).map(start).collect();
        Ok(Self {
            acknowledged,
            callers,
            is_done,
        })
    }

    /// Stops the callers. Returns the number of transfers and the sum of all accounts.
    pub async fn audit(mut self, ledger: &Ledger) -> Result<(usize, i64)> {
        self.is_done.store(true, Ordering::Relaxed);
        for caller in self.callers {
            self.acknowledged.extend(caller.await??);
        }
        self.acknowledged.sort_by_key(|entry| entry.number);
        let (count, mut by_tenant) = (
            self.acknowledged.len(),
            BTreeMap::<String, Vec<Entry>>::new(),
        );
        for entry in self.acknowledged {
            let tenant = entry.transfer.clone().unwrap_or_default().tenant;
            by_tenant.entry(tenant).or_default().push(entry);
        }
        for (tenant, acknowledged) in by_tenant {
            let mut stored = ledger.statement(&tenant, 1).await?;
            while stored.entries.len() % 1_000 == 0 {
                let page = ledger
                    .statement(&tenant, stored.entries.len() as u64 + 1)
                    .await?;
                if page.entries.is_empty() {
                    break;
                }
                stored.entries.extend(page.entries);
            }
            if stored.entries != acknowledged || stored.balances != balances(&acknowledged) {
                return Err(format!(
                    "the statement of {tenant} differs from its acknowledged transfers"
                )
                .into());
            }
        }
        match ledger.total().await? {
            total if total == i64::from(DEPOSIT) * TENANTS as i64 => Ok((count, total)),
            total => Err(format!("the accounts add up to {total}").into()),
        }
    }
}

fn balances(entries: &[Entry]) -> HashMap<String, i64> {
    let mut balances = HashMap::new();
    let applied = entries.iter().filter(|entry| !entry.is_declined);
    for transfer in applied.filter_map(|entry| entry.transfer.clone()) {
        *balances.entry(transfer.from).or_default() -= i64::from(transfer.amount);
        *balances.entry(transfer.to).or_default() += i64::from(transfer.amount);
    }
    balances
}

async fn call(ledger: Ledger, caller: usize, is_done: Arc<AtomicBool>) -> Result<Vec<Entry>> {
    let mut acknowledged = Vec::new();
    while !is_done.load(Ordering::Relaxed) {
        let account = || ACCOUNTS[fastrand::usize(..ACCOUNTS.len())].to_owned();
        let request = TransferRequest {
            tenant: tenant(fastrand::usize(..TENANTS)),
            id: format!("{caller}-{}", acknowledged.len()),
            from: account(),
            to: account(),
            amount: fastrand::u32(1..200),
        };
        acknowledged.push(transfer(&ledger, request).await?);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(acknowledged)
}

/// Repeats a transfer until its outcome is known. Its ID keeps it from being applied twice.
async fn transfer(ledger: &Ledger, request: TransferRequest) -> Result<Entry> {
    loop {
        match ledger.transfer(request.clone()).await {
            Err(status) if matches!(status.code(), Code::InvalidArgument | Code::AlreadyExists) => {
                return Err(status.into());
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            Ok(entry) => return Ok(entry),
        }
    }
}
