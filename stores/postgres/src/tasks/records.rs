//! A member's identity and slot records: reading, claiming and surveying them.

use std::collections::BTreeSet;

use annulus_mover::{Output, SurveyEntry, Task, TaskError, Token};
use tokio_postgres::{Row, error::SqlState};

use super::{
    PostgresMover, Result,
    session::{Session, block, name_sql, update},
};
use crate::{Error, quote::literal};

pub(super) const ABSENT: &str = "absent";
pub(super) const STAGED: &str = "staged";
pub(super) const SERVING: &str = "serving";
pub(super) const FENCED: &str = "fenced";
pub(super) const RETAINED: &str = "retained";
pub(super) const NOT_SERVING: &[&str] = &[ABSENT, STAGED, FENCED, RETAINED];

#[derive(Debug)]
pub(super) struct Record {
    pub slot: u32,
    pub state: String,
    pub tracking: bool,
    /// The token of the fence that completed a staged copy, or the position of an unfinished one.
    pub completed_by: Option<String>,
    /// Whether this copy served beside the slot's owner.
    pub contested: bool,
    pub token: Token,
    pub activation: Option<Token>,
    pub to_node: Option<String>,
    to_address: Option<String>,
}

impl From<&Row> for Record {
    fn from(row: &Row) -> Self {
        let number = |column: &str| row.get::<_, Option<i64>>(column).map(i64::unsigned_abs);
        let token = |generation, counter| {
            Some(Token {
                generation: number(generation)?,
                counter: number(counter)?,
            })
        };
        Self {
            slot: row.get::<_, i32>("slot").unsigned_abs(),
            state: row.get("state"),
            tracking: row.get("tracking"),
            contested: row.get("contested"),
            completed_by: row.get("completed_by"),
            token: token("token_generation", "token_counter").unwrap_or_default(),
            activation: token("activation_generation", "activation_counter"),
            to_node: row.get("to_node"),
            to_address: row.get("to_address"),
        }
    }
}

/// One member's records of a session's slots.
#[derive(Debug)]
pub(super) struct Records {
    node: String,
    /// Whether the member has recorded its identity. Until then, all of its slots are absent.
    pub is_named: bool,
    /// Whether it has no identity, and serves its absent slots.
    pub is_standalone: bool,
    pub slots: Vec<Record>,
}

impl Records {
    pub fn require(&self, states: &[&str]) -> Result {
        match self
            .slots
            .iter()
            .find(|record| !states.contains(&record.state.as_str()))
        {
            Some(Record { slot, state, .. }) => Err(TaskError::new(format!(
                "slot {slot} is {state} on {}, expected {}",
                self.node,
                states.join(" or ")
            ))),
            None => Ok(()),
        }
    }

    pub fn get(&self, slot: u32) -> Option<&Record> {
        let at = self
            .slots
            .binary_search_by_key(&slot, |record| record.slot)
            .ok()?;
        self.slots.get(at)
    }

    /// Refuses to give up copies that may have writes which `owner` lacks.
    pub fn require_superseded_by(&self, owner: &Self) -> Result {
        for theirs in &owner.slots {
            if self
                .get(theirs.slot)
                .is_some_and(|ours| ours.contested || ours.activation > theirs.activation)
            {
                return Err(TaskError::new(format!(
                    "{} may have writes to slot {} that its owner {} lacks, after a restore or failover: see `annulus check`",
                    self.node, theirs.slot, owner.node
                )));
            }
        }
        Ok(())
    }

    pub fn in_state(&self, states: &[&str]) -> Vec<u32> {
        self.slots
            .iter()
            .filter(|record| states.contains(&record.state.as_str()))
            .map(|record| record.slot)
            .collect()
    }

    pub fn is_tracking(&self) -> bool {
        self.slots.iter().all(|record| record.tracking)
    }
}

impl Session {
    /// Reads the records, and refuses a database that has another identity.
    pub async fn records(&self, task: &Task) -> Result<Records> {
        self.parse_records(task, &self.record_rows().await?)
    }

    pub async fn record_rows(&self) -> Result<Vec<Row>, Error> {
        let query = format!(
            "SELECT *, annulus.slot_count()::bigint, EXISTS (TABLE annulus.standalone) AS standalone
             FROM annulus.slots LEFT JOIN annulus.member ON true
             WHERE {} ORDER BY slot",
            self.own_slots()
        );
        match self.rows(&query).await {
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => Ok(Vec::new()),
            result => result,
        }
    }

    /// Fails if the rows are not those of this member.
    pub fn parse_records(&self, task: &Task, rows: &[Row]) -> Result<Records> {
        let (node, address) = (&self.member.node, &self.member.address);
        let Some(first) = rows.first() else {
            return Err(TaskError::new(format!(
                "{node} has no records of the task's slots: run `annulus postgres install --tables FILE {address}`"
            )));
        };
        let identity =
            ["node", "ring", "cluster"].map(|column| first.get::<_, Option<&str>>(column));
        if let [Some(name), Some(ring), Some(cluster)] = identity
            && (name != node || ring != task.ring || cluster != task.cluster)
        {
            return Err(TaskError::new(format!(
                "{address} is {name} of ring {ring} in cluster {cluster}, expected {node} of ring {} in cluster {}: check the member's address",
                task.ring, task.cluster
            )));
        }
        let count: i64 = first.get("slot_count");
        if Some(count) != 2_i64.checked_pow(task.slot_bits) || rows.len() != self.slots.len() {
            return Err(TaskError::new(format!(
                "{node} was installed with {count} slots, which do not match the slots of ring {} ({} slot bits)",
                task.ring, task.slot_bits
            )));
        }
        Ok(Records {
            node: node.clone(),
            is_named: identity[0].is_some(),
            is_standalone: first.get("standalone"),
            slots: rows.iter().map(Record::from).collect(),
        })
    }

    /// Raises the slots' tokens. No other task changes the returned records without failing this one's next change.
    pub async fn claim(&self, task: &Task) -> Result<Records> {
        let stored: BTreeSet<Token> = self
            .records(task)
            .await?
            .slots
            .iter()
            .map(|record| record.token)
            .collect();
        if let Some(&newer) = stored.last().filter(|&&token| token > self.token) {
            let message = format!(
                "{} has token {newer}, which is newer than this task's {}",
                self.member.node, self.token
            );
            return Err(TaskError {
                stored_token: Some(newer),
                ..TaskError::new(message)
            });
        }
        // A task takes locks only after its claim, so the stored tokens name the sessions that could block this one.
        let older = Vec::from_iter(stored.range(..self.token).copied().map(name_sql)).join(", ");
        self.run(&format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
             WHERE datname = current_database() AND usename = session_user
               AND application_name = ANY (ARRAY[{older}]::text[])"
        ))
        .await?;
        let Token {
            generation,
            counter,
        } = self.token;
        self.change(&update(
            &self.slots,
            &format!("token_generation = {generation}, token_counter = {counter}"),
        ))
        .await?;
        self.records(task).await
    }

    /// A statement that records the identity, and fails if a concurrent task has recorded another.
    pub fn record_identity_sql(&self, task: &Task) -> String {
        let identity = [&task.cluster, &task.ring, &self.member.node]
            .map(|name| literal(name))
            .join(", ");
        block(&format!(
            "BEGIN
                 IF NOT EXISTS (SELECT FROM annulus.member) THEN
                     LOCK annulus.member IN EXCLUSIVE MODE;
                     INSERT INTO annulus.member (cluster, ring, node) SELECT {identity}
                     WHERE NOT EXISTS (SELECT FROM annulus.member);
                 END IF;
                 IF NOT EXISTS (SELECT FROM annulus.member WHERE (cluster, ring, node) = ({identity})) THEN
                     RAISE 'this database has become another member' USING ERRCODE = 'AN011';
                 END IF;
             END"
        ))
    }
}

impl PostgresMover {
    /// Opens a session on the task's target, and claims every slot of the ring.
    pub(super) async fn claim_member(&self, task: &Task) -> Result<(Session, Records)> {
        self.check_ring(task)?;
        let mut session = self.open(task, &task.target).await?;
        session.slots = (0..self.config.slots()).collect();
        let records = session.claim(task).await?;
        Ok((session, records))
    }

    pub(super) async fn survey(&self, task: &Task) -> Result<Output> {
        let (session, records) = self.claim_member(task).await?;
        self.refuse_unrecorded_slots(task, &session, &records)
            .await?;
        let entries = records.slots.into_iter().map(|record| SurveyEntry {
            slots: vec![record.slot],
            state: record.state,
            activation: record.activation,
            to_node: record.to_node.unwrap_or_default(),
            to_address: record.to_address.unwrap_or_default(),
            replicas: Vec::new(),
        });
        Ok(Output {
            cursor: None,
            entries: entries.collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn activated(counter: u64, contested: bool) -> Records {
        let token = Token {
            generation: 1,
            counter,
        };
        let record = Record {
            slot: 3,
            state: SERVING.to_owned(),
            tracking: false,
            completed_by: None,
            contested,
            token,
            activation: Some(token),
            to_node: None,
            to_address: None,
        };
        Records {
            node: format!("db{counter}"),
            is_named: true,
            is_standalone: false,
            slots: vec![record],
        }
    }

    #[test]
    fn only_an_older_uncontested_copy_may_be_erased() {
        let owner = activated(2, false);
        for (counter, contested, expected) in
            [(1, false, true), (1, true, false), (3, false, false)]
        {
            let result = activated(counter, contested).require_superseded_by(&owner);
            assert_eq!(result.is_ok(), expected, "{result:?}");
        }
    }
}
