//! Carries rows of many tables from one member to another, with one round trip per table that has any.
//!
//! The format is text, because binary COPY depends on each server's types and version. It stays in the databases'
//! encoding, which the requirements make equal.

use std::{pin::Pin, sync::atomic::Ordering};

use bytes::{Bytes, BytesMut};
use futures::{
    FutureExt as _, SinkExt as _, StreamExt as _, TryStreamExt as _,
    future::{join, join_all},
    stream::{BoxStream, FuturesOrdered},
};
use tokio_postgres::{CopyInSink, Statement, error::SqlState};

use super::{session::Session, throttle::Throttle};
use crate::{
    Error,
    catalog::{Column, Table},
    error::At as _,
    quote::{ident, literal},
};

/// The server sends one message per row. The target gets messages of about this size.
const MESSAGE_BYTES: usize = 64 << 10;
/// The driver reports a conflict or a full disk only when a COPY ends, so each one ends after this much.
const STATEMENT_BYTES: usize = 16 << 20;

/// The select list whose rows a [`Loader`] takes.
pub(super) fn values_sql(table: &Table) -> String {
    let columns = table.columns.iter().filter(|column| !column.generated);
    Vec::from_iter(columns.map(Column::exact_sql)).join(", ")
}

/// Returns the first failure in order. In a transaction, the later ones only follow from it.
async fn prepare_all(session: &Session, statements: &[String]) -> Result<Vec<Statement>, Error> {
    let requests = Vec::from_iter(
        statements
            .iter()
            .map(|statement| session.connection.prepare(statement)),
    );
    let prepared: Result<_, _> = join_all(requests).await.into_iter().collect();
    prepared.at(&session.member.address)
}

/// Queries on the source.
pub(super) struct Reader<'a> {
    source: &'a Session,
    statements: Vec<Statement>,
}

impl<'a> Reader<'a> {
    pub async fn prepare(
        source: &'a Session,
        queries: &[String],
        encoding: &str,
    ) -> Result<Self, Error> {
        let encoding = literal(encoding);
        let copies = Vec::from_iter(
            queries
                .iter()
                .map(|query| format!("COPY ({query}) TO STDOUT (ENCODING {encoding})")),
        );
        Ok(Self {
            source,
            statements: prepare_all(source, &copies).await?,
        })
    }

    /// Sends all queries at once. Yields each row with its query's position, and buffers only a few.
    /// The session answers nothing else until the stream has ended or is dropped.
    pub fn rows(&self) -> BoxStream<'_, Result<(usize, Bytes), Error>> {
        let mut results = FuturesOrdered::new();
        for (at, statement) in self.statements.iter().enumerate() {
            let rows = async move {
                let rows = self.source.connection.copy_out(statement).await?;
                Ok::<_, tokio_postgres::Error>(rows.map_ok(move |row| (at, row)))
            };
            results.push_back(rows.boxed());
        }
        results
            .try_flatten()
            .map(|row| row.at(&self.source.member.address))
            .boxed()
    }
}

/// Inserts rows on the target. After an error, the session may be unusable.
pub(super) struct Loader<'a> {
    target: &'a Session,
    statements: Vec<Statement>,
    throttle: Option<&'a Throttle>,
    /// The running COPY, and its position among the statements.
    open: Option<(usize, Pin<Box<CopyInSink<Bytes>>>)>,
    statement_bytes: usize,
    message: BytesMut,
}

impl<'a> Loader<'a> {
    pub async fn prepare(
        target: &'a Session,
        tables: &[&Table],
        encoding: &str,
        throttle: Option<&'a Throttle>,
    ) -> Result<Self, Error> {
        let copies = Vec::from_iter(tables.iter().map(|table| {
            let columns = table.columns.iter().filter(|column| !column.generated);
            let names = Vec::from_iter(columns.map(|column| ident(&column.name))).join(", ");
            format!(
                "COPY {} ({names}) FROM STDIN (ENCODING {})",
                table.sql(),
                literal(encoding)
            )
        }));
        Ok(Self {
            target,
            statements: prepare_all(target, &copies).await?,
            throttle,
            open: None,
            statement_bytes: 0,
            message: BytesMut::new(),
        })
    }

    /// Adds a row to the table at this position.
    pub async fn write(&mut self, table: usize, row: &[u8]) -> Result<(), Error> {
        if self.statement_bytes >= STATEMENT_BYTES
            || self.open.as_ref().is_none_or(|(at, _)| *at != table)
        {
            self.send().await?;
            let (open, target) = (self.open.take(), self.target);
            let (ended, next) = join(
                end(open),
                target.connection.copy_in(&self.statements[table]),
            )
            .await;
            self.check(ended)?;
            (self.open, self.statement_bytes) = (Some((table, Box::pin(self.check(next)?))), 0);
        }
        self.statement_bytes += row.len();
        let limit = self
            .throttle
            .map_or(MESSAGE_BYTES, |throttle| throttle.portion(MESSAGE_BYTES));
        for piece in row.chunks(limit) {
            self.message.extend_from_slice(piece);
            if self.message.len() >= limit {
                self.send().await?;
            }
        }
        Ok(())
    }

    /// Returns once the target has inserted every row so far.
    pub async fn flush(&mut self) -> Result<(), Error> {
        self.send().await?;
        let ended = end(self.open.take()).await;
        self.check(ended)
    }

    async fn send(&mut self) -> Result<(), Error> {
        let Some((_, sink)) = self.open.as_mut().filter(|_| !self.message.is_empty()) else {
            return Ok(());
        };
        if let Some(throttle) = self.throttle {
            throttle.admit(self.message.len()).await;
        }
        let sent = sink.send(self.message.split().freeze()).await;
        self.check(sent)
    }

    fn check<T>(&self, result: Result<T, tokio_postgres::Error>) -> Result<T, Error> {
        if matches!(&result, Err(error) if error.code() == Some(&SqlState::DISK_FULL)) {
            self.target.has_filled_disk.store(true, Ordering::Relaxed);
        }
        result.at(&self.target.member.address)
    }
}

async fn end(
    open: Option<(usize, Pin<Box<CopyInSink<Bytes>>>)>,
) -> Result<(), tokio_postgres::Error> {
    if let Some((_, mut sink)) = open {
        sink.as_mut().finish().await?;
    }
    Ok(())
}
