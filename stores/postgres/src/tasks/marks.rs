//! Lets a consumer of logical replication tell the mover's rows from the application's.

use std::time::Duration;

use annulus_mover::Token;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_postgres::error::SqlState;

use super::session::{Session, block};
use crate::{Error, quote::literal};

const ORIGIN_TIMEOUT: Duration = Duration::from_secs(10);
const ORIGIN_RETRY_DELAY: Duration = Duration::from_millis(100);

impl Session {
    /// Gives the session's transactions a replication origin, where the role may have one.
    pub async fn take_origin(&self) -> Result<(), Error> {
        let began = Instant::now();
        loop {
            match self.run(include_str!("origin.sql")).await {
                Err(error)
                    if error.code() == Some(&SqlState::OBJECT_IN_USE)
                        && began.elapsed() < ORIGIN_TIMEOUT =>
                {
                    sleep(ORIGIN_RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    /// A statement that marks its transaction. It must precede the transaction's rows.
    pub fn mark_sql(&self, event: &str, token: Token) -> String {
        self.mark_if_sql("true", event, token)
    }

    /// The same under a condition.
    pub fn mark_if_sql(&self, condition: &str, event: &str, token: Token) -> String {
        let content = json!({"event": event, "slots": self.slots, "token": token});
        block(&format!(
            "BEGIN
                 IF current_setting('wal_level') = 'logical' AND {condition} THEN
                     PERFORM pg_logical_emit_message(true, 'annulus', {}::text);
                 END IF;
             END",
            literal(&content.to_string())
        ))
    }
}
