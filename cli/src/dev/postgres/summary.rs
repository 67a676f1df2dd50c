//! What the PostgreSQL demo prints at its end.

use std::io::{self, Write};

use serde::Serialize;

use super::{
    RING,
    load::Writer,
    shards::{Shard, TENANTS},
};
use crate::{
    exit::{Failure, Result},
    input::values::millis,
    output::render::{self, Render, grouped},
};

#[derive(Serialize)]
pub struct Summary {
    ring: &'static str,
    endpoints: Vec<String>,
    shards: Vec<ShardView>,
    transactions: u64,
    slowest_ms: u64,
    lost: u64,
    wrong: u64,
}

#[derive(Serialize)]
struct ShardView {
    node: &'static str,
    url: String,
    tenants: i64,
}

impl Summary {
    pub async fn collect(
        endpoints: Vec<String>,
        shards: &[Shard],
        writers: &[Writer],
    ) -> Result<Self> {
        let mut views = Vec::new();
        for shard in shards {
            views.push(ShardView {
                node: shard.node,
                url: shard.url("app"),
                tenants: shard.stored_tenants().await?,
            });
        }
        Ok(Self {
            ring: RING,
            endpoints,
            shards: views,
            transactions: writers.iter().map(Writer::deposits).sum(),
            slowest_ms: writers
                .iter()
                .map(|writer| millis(writer.slowest))
                .max()
                .unwrap_or(0),
            lost: writers.iter().map(|writer| writer.lost).sum(),
            wrong: writers.iter().map(|writer| writer.wrong).sum(),
        })
    }

    pub fn verdict(&self) -> Result {
        let stored: i64 = self.shards.iter().map(|shard| shard.tenants).sum();
        let Self { lost, wrong, .. } = *self;
        if lost == 0 && wrong == 0 && usize::try_from(stored) == Ok(TENANTS) {
            return Ok(());
        }
        Err(Failure::failed(
            format!(
                "{lost} lost, {wrong} wrong, and the shards store {stored} of {TENANTS} tenants"
            ),
            "this is a bug: keep the logs and report it",
        ))
    }
}

impl Render for Summary {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut table = render::columns(&["NODE", "TENANTS"]);
        for shard in &self.shards {
            table.add_row([shard.node.to_owned(), shard.tenants.to_string()]);
        }
        render::write_table(out, &table)?;
        let Self {
            lost,
            wrong,
            slowest_ms,
            ..
        } = self;
        let transactions = grouped(self.transactions);
        writeln!(
            out,
            "{transactions} transactions: {lost} lost, {wrong} wrong; the slowest took {slowest_ms} ms"
        )
    }
}
