//! Keeps the answers of catalog queries while a member's catalog is unchanged. With a hundred tables, they would
//! cost more than most moves.

use std::{collections::BTreeMap, sync::Arc};

use tokio::sync::Mutex;
use tokio_postgres::Row;

use crate::{Connection, Error, error::At as _};

/// The rows of each query, by its text.
pub(crate) type Answers = Arc<Mutex<BTreeMap<&'static str, Vec<Row>>>>;

/// For one tables file: each address's fingerprint, and the answers since then.
#[derive(Debug, Default)]
pub(crate) struct CatalogCache(Mutex<BTreeMap<String, (String, Answers)>>);

impl CatalogCache {
    /// Makes the connection answer as of now for the rest of its life.
    pub async fn attach(&self, db: &Connection) -> Result<(), Error> {
        let now = fingerprint(db).await?;
        let mut members = self.0.lock().await;
        let entry = members.entry(db.address().to_owned()).or_default();
        if entry.0 != now {
            *entry = (now, Answers::default());
        }
        db.answers.get_or_init(|| Arc::clone(&entry.1));
        Ok(())
    }

    /// Call this after a failed check, whose answers may show a passing state, or depend on a role's attributes.
    pub async fn clear(&self) {
        self.0.lock().await.clear();
    }
}

pub(crate) async fn fingerprint(db: &Connection) -> Result<String, Error> {
    let query = include_str!("../sql/fingerprint.sql");
    Ok(db.query_prepared(query, &[]).await?[0].get(0))
}

impl Connection {
    /// Runs `query`, unless an attached cache has an answer for `sql`.
    pub(crate) async fn cached(
        &self,
        sql: &'static str,
        query: impl Future<Output = Result<Vec<Row>, tokio_postgres::Error>>,
    ) -> Result<Vec<Row>, Error> {
        let Some(answers) = self.answers.get() else {
            return query.await.at(self.address());
        };
        if let Some(rows) = answers.lock().await.get(sql) {
            return Ok(rows.clone());
        }
        let rows = query.await.at(self.address())?;
        answers.lock().await.insert(sql, rows.clone());
        Ok(rows)
    }
}
