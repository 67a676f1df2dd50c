//! The tables file: how to log in, which tables move and how tenants map to slots.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use serde::Deserialize;

use crate::{Error, TablesFile, Tls, quote::qualified};

/// A fence locks each of its slots, and PostgreSQL's lock table is small.
const MAX_SLOT_BITS: u8 = 10;
/// PostgreSQL silently truncates longer names.
const MAX_NAME_BYTES: usize = 63;

/// The main contents of a tables file. It never holds a password. [`TablesFile`] has the rest.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The database's name on every member.
    pub database: String,
    /// The mover's role.
    pub user: String,
    /// A file with the role's password, read at each connection. The default is `PGPASSWORD`.
    pub password_file: Option<PathBuf>,
    /// The ring has `2^slot_bits` slots.
    #[serde(default = "default_slot_bits")]
    pub slot_bits: u8,
    /// How a tenant maps to a slot.
    #[serde(default)]
    pub slot_function: SlotFunction,
    /// The divisor of [`SlotFunction::Modulo`]. The default is the number of slots.
    pub modulus: Option<u32>,
    /// Allows moves between members that do not enforce `annulus.enter`.
    #[serde(default)]
    pub allow_unenforced: bool,
    /// How connections are encrypted.
    #[serde(default)]
    pub tls: Tls,
    /// The tables whose rows move.
    #[serde(default, rename = "table")]
    pub tables: Vec<TableConfig>,
    /// The tables that deliberately do not move.
    #[serde(default, rename = "reference")]
    pub references: Vec<ReferenceTable>,
}

/// How a tenant maps to a slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SlotFunction {
    /// The ring's `md5-64` hash of the tenant's canonical text in UTF-8.
    #[default]
    Md5,
    /// The non-negative remainder of an integer tenant.
    Modulo,
}

/// A table whose rows move with their tenant.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TableConfig {
    /// Its schema, unquoted.
    #[serde(default = "default_schema")]
    pub schema: String,
    /// Its name, unquoted.
    pub name: String,
    /// Its tenant column, unquoted.
    pub tenant: String,
    /// Columns whose sequences may overlap between members, because their values need not be unique.
    #[serde(default)]
    pub allow_overlap: Vec<String>,
}

/// A table that stays on each member. The user keeps its copies equal.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReferenceTable {
    /// Its schema, unquoted.
    #[serde(default = "default_schema")]
    pub schema: String,
    /// Its name, unquoted.
    pub name: String,
}

fn default_slot_bits() -> u8 {
    8
}

fn default_schema() -> String {
    "public".to_owned()
}

impl TableConfig {
    /// The quoted, schema-qualified name.
    pub fn sql(&self) -> String {
        qualified(&self.schema, &self.name)
    }
}

impl ReferenceTable {
    /// The quoted, schema-qualified name.
    pub fn sql(&self) -> String {
        qualified(&self.schema, &self.name)
    }
}

impl Config {
    /// Reads a tables file. Relative paths in it start at the file's directory.
    ///
    /// # Errors
    /// [`Error::File`] if it is unreadable or invalid.
    pub fn load(path: &Path) -> Result<Self, Error> {
        Ok(TablesFile::load(path)?.config)
    }

    /// The number of slots in the ring.
    pub fn slots(&self) -> u32 {
        1 << self.slot_bits
    }

    /// Makes relative paths start at `directory`.
    pub(crate) fn resolve_paths(&mut self, directory: &Path) {
        let Tls { ca, cert, key, .. } = &mut self.tls;
        for file in [&mut self.password_file, ca, cert, key]
            .into_iter()
            .flatten()
        {
            *file = directory.join(&*file);
        }
    }

    /// `locals` are the file's other tables.
    pub(crate) fn validate(&self, locals: &[ReferenceTable]) -> Result<(), String> {
        self.check_names(locals)?;
        self.check_slots()?;
        Ok(self.tls.validate()?)
    }

    fn check_names(&self, locals: &[ReferenceTable]) -> Result<(), String> {
        for (key, value) in [("database", &self.database), ("user", &self.user)] {
            if value.contains("://") || value.contains("password=") {
                return Err(format!(
                    "`{key}` is a connection string, expected only a name"
                ));
            }
            check_name(key, value)?;
        }
        if self.tables.is_empty() {
            return Err(
                "no table is listed: add a [[table]] section with `name` and `tenant`".to_owned(),
            );
        }
        let tables = self.tables.iter().map(|table| (&table.schema, &table.name));
        let references = self
            .references
            .iter()
            .chain(locals)
            .map(|table| (&table.schema, &table.name));
        let mut seen = BTreeSet::new();
        for (schema, name) in tables.chain(references) {
            check_name("schema", schema)?;
            check_name("name", name)?;
            if schema == "annulus" {
                return Err(format!(
                    "table {name} is in the schema `annulus`, which is reserved"
                ));
            }
            if !seen.insert((schema, name)) {
                return Err(format!("table {schema}.{name} is listed twice"));
            }
        }
        self.tables
            .iter()
            .try_for_each(|table| check_name("tenant", &table.tenant))
    }

    fn check_slots(&self) -> Result<(), String> {
        if !(1..=MAX_SLOT_BITS).contains(&self.slot_bits) {
            return Err(format!(
                "`slot_bits` is {}, expected 1 to {MAX_SLOT_BITS}",
                self.slot_bits
            ));
        }
        match self.modulus {
            Some(_) if self.slot_function != SlotFunction::Modulo => {
                Err("`modulus` needs slot_function = \"modulo\"".to_owned())
            }
            Some(modulus) if !(1..=self.slots()).contains(&modulus) => Err(format!(
                "`modulus` is {modulus}, expected 1 to {}, the number of slots",
                self.slots()
            )),
            _ => Ok(()),
        }
    }
}

fn check_name(key: &str, name: &str) -> Result<(), String> {
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) {
        return Err(format!(
            "a `{key}` value has {} bytes, expected 1 to {MAX_NAME_BYTES}",
            name.len()
        ));
    }
    if name.contains(char::is_control) {
        return Err(format!("`{key}` contains a control character: {name:?}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_are_named_without_quoting_a_password() {
        for (line, expected) in [
            ("password = 'secret'", "line 3: unknown field `password`"),
            ("password = secret", "line 3"),
            ("password = 'secret", "line 3"),
            ("slot_bits = 11", "expected 1 to 10"),
            ("modulus = 4", "needs slot_function"),
            (
                "slot_function = 'modulo'\nmodulus = 257",
                "expected 1 to 256",
            ),
            ("[[reference]]\nname = 't'", "listed twice"),
            ("[[reference]]\nname = ''", "0 bytes"),
            ("[[local]]\nname = 't'", "listed twice"),
            (
                "[[local]]\ntenant = 'secret'",
                "line 4: unknown field `tenant`",
            ),
            ("allow_consumers = true", "line 3: invalid type"),
            ("capacity = '500'", "line 3: expected a size"),
            ("capacity = '500Gb'", "line 3: expected a size"),
            ("[capacities]\ndb1 = '0GB'", "line 4: expected a size"),
            ("max_pause = '2h'", "line 3: expected a time"),
            ("[tls]\nca = 'ca.pem'", "verify-full"),
            ("[tls]\nmode = 'verify-ca'", "needs a `ca`"),
            (
                "[shared]\npublication = 'p'",
                "missing field `connection_file`",
            ),
            ("[tls]\ncert = 'cert.pem'", "both"),
        ] {
            let text =
                format!("database = 'd'\nuser = 'u'\n{line}\n[[table]]\nname = 't'\ntenant = 'c'");
            let error = TablesFile::parse(&text).unwrap_err();
            assert!(
                error.contains(expected) && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
