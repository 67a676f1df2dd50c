//! Keeps prepared statements for a connection's life. Every move runs the same statements on each table, and
//! planning them costs more than a small move's rows.

use std::collections::BTreeMap;

use futures::future::join_all;
use tokio::sync::Mutex;
use tokio_postgres::{Row, Statement, error::SqlState, types::ToSql};

use crate::{Connection, Error, error::At as _};

/// By their text. PostgreSQL plans one again after a change to its tables or their statistics.
pub(crate) type Statements = Mutex<BTreeMap<String, Statement>>;

impl Connection {
    /// Runs a query whose text does not depend on the task.
    pub(crate) async fn query_prepared(
        &self,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, Error> {
        let known = self.statements.lock().await.get(sql).cloned();
        let statement = if let Some(statement) = known {
            statement
        } else {
            let statement = self.prepare(sql).await.at(self.address())?;
            let mut statements = self.statements.lock().await;
            statements.insert(sql.to_owned(), statement.clone());
            statement
        };
        self.query(&statement, parameters).await.at(self.address())
    }

    /// Sends such queries at once, with `slots` as `$1`, and returns all their rows in order.
    pub(crate) async fn query_each_prepared(
        &self,
        queries: &[String],
        slots: &[u32],
    ) -> Result<Vec<Row>, Error> {
        let slots: Vec<i32> = slots.iter().map(|slot| slot.cast_signed()).collect();
        let parameters: [&(dyn ToSql + Sync); 1] = [&slots];
        let requests: Vec<_> = queries
            .iter()
            .map(|sql| self.query_prepared(sql, &parameters))
            .collect();
        let (mut rows, mut failures) = (Vec::new(), Vec::new());
        for result in join_all(requests).await {
            match result {
                Ok(found) => rows.extend(found),
                Err(error) => failures.push(error),
            }
        }
        // In a transaction, the other failures only follow from the first, which need not be the first in order.
        let cause = failures
            .into_iter()
            .min_by_key(|error| error.code() == Some(&SqlState::IN_FAILED_SQL_TRANSACTION));
        cause.map_or(Ok(rows), Err)
    }
}
