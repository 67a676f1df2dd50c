//! Adds and removes the guard: the `annulus` schema, and the triggers, indexes and policies that use it.

mod add;
mod converge;
mod enforce;
mod grants;
mod guard;
mod installed;
mod preflight;
mod remove;
mod shared;
mod slot;
mod step;

use std::fmt;

pub(crate) use add::create_schema;
pub(crate) use converge::converge;
pub use grants::grants;
pub(crate) use installed::{GUARD_VERSION, check_installed, guard_version, served};
pub(crate) use shared::check_shared_tables;

use self::step::Step;
use crate::{Config, Connection, Error, SetupError, TablesFile, catalog::Catalog, error::At as _};

/// Held for the session, so that two runs do not build the same index. No slot is negative.
const LOCK: &str = "SELECT pg_try_advisory_lock(1095650901, -1)";

/// A change to what is installed. Each one runs under traffic, and skips what is already done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setup {
    /// Checks the requirements, and adds the schema, the triggers and the slot indexes.
    Install,
    /// Adds the policies that refuse a transaction without `annulus.enter`.
    Enforce,
    /// Removes what the other two added.
    Uninstall,
}

/// What a [`Setup`] reports. The reports of a dry run display as an SQL script.
#[derive(Clone, Debug)]
pub struct Progress {
    /// The server, as `HOST:PORT`.
    pub address: String,
    /// What is about to happen there, or what the operator should know.
    pub message: String,
    /// In a dry run, the statements that would run, which may be none.
    pub sql: Option<String>,
}

impl Progress {
    pub(crate) fn at(address: &str, message: impl Into<String>) -> Self {
        Self {
            address: address.to_owned(),
            message: message.into(),
            sql: None,
        }
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A line break in a name would end the comment.
        let line = format!("{}: {}", self.address, self.message).replace(char::is_control, " ");
        match self.sql.as_deref() {
            None => f.write_str(&line),
            Some("") => write!(f, "-- {line}"),
            Some(sql) => write!(f, "-- {line}\n{sql}\n"),
        }
    }
}

impl Setup {
    /// Checks every server, and then changes one after another. A dry run only reports the SQL.
    ///
    /// # Errors
    /// [`Error::Requirements`] or [`Error::Refused`] if a database is unsuitable or a table stays
    /// locked for a minute, and any error from a server.
    pub async fn run(
        self,
        config: &Config,
        addresses: &[String],
        dry_run: bool,
        report: &mut impl FnMut(Progress),
    ) -> Result<(), Error> {
        let config = config.clone().into();
        Ok(self.run_file(&config, addresses, dry_run, report).await?)
    }

    /// Like [`Self::run`], for a whole tables file.
    ///
    /// # Errors
    /// As for [`Self::run`].
    pub async fn run_file(
        self,
        config: &TablesFile,
        addresses: &[String],
        dry_run: bool,
        report: &mut impl FnMut(Progress),
    ) -> Result<(), SetupError> {
        let members = open(config, addresses, dry_run).await?;
        let mut notes = Vec::new();
        if self == Self::Install {
            let preflight = preflight::check(config, &members, false).await?;
            if !preflight.review.is_empty() {
                return Err(SetupError::Unfit(preflight.review));
            }
            notes = preflight.notes;
        }
        let plans = self.plan(config, &members).await?;
        for (address, note) in notes {
            report(Progress {
                address,
                message: format!("note: {note}"),
                sql: dry_run.then(String::new),
            });
        }
        for (db, steps) in members.iter().zip(plans) {
            for step in &steps {
                step.perform(db, dry_run, report).await?;
            }
            if !dry_run {
                unlock(db).await?;
                report(Progress::at(db.address(), self.outcome()));
            }
        }
        Ok(())
    }

    /// The steps for each member.
    async fn plan(
        self,
        config: &TablesFile,
        members: &[Connection],
    ) -> Result<Vec<Vec<Step>>, Error> {
        let mut served = Vec::new();
        for db in members {
            served.push(installed::served(db).await?);
        }
        let has_ring = served.iter().any(Option::is_some);
        let mut plans = Vec::new();
        for db in members {
            plans.push(match self {
                Self::Install => {
                    let tables = Catalog::read(db, config).await?.tables;
                    add::plan(db, config, &tables, has_ring).await?
                }
                Self::Enforce => {
                    enforce::plan(db, config, &Catalog::read(db, config).await?.tables).await?
                }
                Self::Uninstall => remove::plan(db, config).await?,
            });
        }
        if self == Self::Uninstall {
            remove::check_whole_ring(members, &served)?;
        }
        Ok(plans)
    }

    fn outcome(self) -> &'static str {
        match self {
            Self::Install => "installed",
            Self::Enforce => "enforced",
            Self::Uninstall => "uninstalled",
        }
    }
}

/// Connects to each server, and keeps other runs away unless this is a dry run.
async fn open(
    config: &TablesFile,
    addresses: &[String],
    dry_run: bool,
) -> Result<Vec<Connection>, Error> {
    let mut members = Vec::new();
    for address in addresses {
        let db = config.connect(address).await?;
        if !dry_run && !db.query_one(LOCK, &[]).await.at(address)?.get::<_, bool>(0) {
            return Err(Error::Refused(format!(
                "{address} is listed twice, or another install, enforce or uninstall is running there"
            )));
        }
        members.push(db);
    }
    Ok(members)
}

/// The server notices a closed connection only a moment later.
pub(crate) async fn unlock(db: &Connection) -> Result<(), Error> {
    let unlocked = db.batch_execute("SELECT pg_advisory_unlock_all()").await;
    unlocked.at(db.address())
}

/// Returns the first column of a query's rows.
pub(crate) async fn texts(db: &Connection, query: &str) -> Result<Vec<String>, Error> {
    let rows = db.query_typed(query, &[]).await.at(db.address())?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
