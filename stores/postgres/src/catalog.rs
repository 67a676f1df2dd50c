//! What a member's system catalogs say about the listed tables.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio_postgres::{Row, types::Type};

use crate::{
    Connection, Error, Problem, TablesFile,
    error::At as _,
    quote::{ident, qualified},
};

const SCOPE: &str = include_str!("../sql/catalog/scope.sql");
const TABLES: &str = include_str!("../sql/catalog/tables.sql");
const DEFINITIONS: &str = include_str!("../sql/catalog/definitions.sql");
/// A row's header and its item pointer.
const ROW_HEADER_BYTES: u32 = 28;

/// One member's listed tables.
#[derive(Clone, Debug)]
pub(crate) struct Catalog {
    /// In the order of the tables file.
    pub tables: Vec<Table>,
    /// What must be equal between members: each object's parts and their definitions.
    pub definitions: BTreeMap<String, BTreeMap<String, String>>,
}

impl Catalog {
    /// Fails unless every listed table exists and has a usable tenant column.
    pub async fn read(connection: &Connection, config: &TablesFile) -> Result<Self, Error> {
        let mut problems = Vec::new();
        let catalog = Self::read_some(connection, config, true, &mut problems).await?;
        Problem::refuse(problems)?;
        Ok(catalog)
    }

    /// The database's encoding.
    pub fn encoding(&self) -> &str {
        &self.definitions["the database"]["encoding"]
    }

    /// Omits each unusable table, and adds the reason to `problems` unless `repairs.sql` reports it.
    pub async fn read_usable(
        connection: &Connection,
        config: &TablesFile,
        problems: &mut Vec<Problem>,
    ) -> Result<Self, Error> {
        Self::read_some(connection, config, false, problems).await
    }

    async fn read_some(
        connection: &Connection,
        config: &TablesFile,
        reports_repairable: bool,
        problems: &mut Vec<Problem>,
    ) -> Result<Self, Error> {
        let parts = query(connection, config, DEFINITIONS).await?;
        let mut definitions = BTreeMap::<_, BTreeMap<_, _>>::new();
        for [object, part, definition] in decode::<Vec<[String; 3]>>(connection, parts[0].get(0))? {
            definitions
                .entry(object)
                .or_default()
                .insert(part, definition);
        }
        let mut tables = Vec::new();
        for row in query(connection, config, TABLES).await? {
            match row.get::<_, Option<Vec<String>>>(1).as_deref() {
                Some(_) if !reports_repairable && row.get(2) => {}
                Some([message, fix]) => problems.push(Problem::new(connection, message, fix)),
                _ => tables.push(decode(connection, row.get(0))?),
            }
        }
        Ok(Self {
            tables,
            definitions,
        })
    }
}

/// Runs one of the queries in `sql/catalog`. An attached cache may answer it.
pub(crate) async fn query(
    connection: &Connection,
    config: &TablesFile,
    sql: &'static str,
) -> Result<Vec<Row>, Error> {
    connection.cached(sql, send(connection, config, sql)).await
}

/// Like [`query`], for one that also reads what is in no catalog.
pub(crate) async fn query_afresh(
    connection: &Connection,
    config: &TablesFile,
    sql: &str,
) -> Result<Vec<Row>, Error> {
    send(connection, config, sql).await.at(connection.address())
}

async fn send(
    connection: &Connection,
    config: &TablesFile,
    sql: &str,
) -> Result<Vec<Row>, tokio_postgres::Error> {
    let list = table_list(config);
    connection
        .query_typed(&format!("{SCOPE}{sql}"), &[(&list, Type::TEXT)])
        .await
}

/// Runs a query whose rows are a message and a fix.
pub(crate) async fn problems(
    connection: &Connection,
    config: &TablesFile,
    sql: &'static str,
) -> Result<Vec<Problem>, Error> {
    let rows = query(connection, config, sql).await?;
    let problem =
        |row: &Row| Problem::new(connection, row.get::<_, &str>(0), row.get::<_, &str>(1));
    Ok(rows.iter().map(problem).collect())
}

/// Runs a query whose rows are JSON.
pub(crate) async fn objects<T: DeserializeOwned>(
    connection: &Connection,
    config: &TablesFile,
    sql: &'static str,
) -> Result<Vec<T>, Error> {
    let rows = query(connection, config, sql).await?;
    rows.iter()
        .map(|row| decode(connection, row.get(0)))
        .collect()
}

fn table_list(config: &TablesFile) -> String {
    let tables = config.tables.iter().enumerate().map(|(place, table)| {
        json!({
            "place": place,
            "schema": table.schema,
            "name": table.name,
            "tenant": table.tenant,
            "allow_overlap": table.allow_overlap,
        })
    });
    let references = config
        .references
        .iter()
        .map(|table| json!({"schema": table.schema, "name": table.name, "is_reference": true}));
    let locals = config
        .locals
        .iter()
        .map(|table| json!({"schema": table.schema, "name": table.name}));
    tables
        .chain(references)
        .chain(locals)
        .collect::<Value>()
        .to_string()
}

/// Can fail if an object is dropped during the query, which makes its definition null.
pub(crate) fn decode<T: DeserializeOwned>(connection: &Connection, json: &str) -> Result<T, Error> {
    serde_json::from_str(json).map_err(|error| {
        Error::Refused(format!(
            "{}: cannot read the schema, which may be changing: {error}",
            connection.address()
        ))
    })
}

/// A listed table. A partitioned table includes its partitions.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Table {
    pub schema: String,
    pub name: String,
    pub tenant: String,
    pub tenant_type: TenantType,
    /// Sorted by name, so the order is the same on every member.
    pub columns: Vec<Column>,
    /// In index order.
    pub primary_key: Vec<KeyColumn>,
    pub partitioned: bool,
    /// The table itself or its partitions that store rows, sorted by name.
    pub leaves: Vec<Leaf>,
    /// What `annulus.log_change` finds for the primary key.
    pub key_shape: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Leaf {
    /// Quoted and qualified.
    pub name: String,
    /// Changes when the table is rewritten.
    pub file: u64,
    /// The IDs of the transactions that attached it and each of its ancestors, sorted. Empty if it is no partition.
    pub attachments: Vec<String>,
}

/// Which overload of `annulus.slot` takes a tenant column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TenantType {
    Bigint,
    Uuid,
    Text,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Column {
    pub name: String,
    /// Whether PostgreSQL computes it from other columns. An identity column is not generated.
    pub generated: bool,
    /// Whether it is generated, and part of a primary or foreign key.
    is_key: bool,
    xml: Option<Xml>,
}

/// Where a column's type has `xml`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Xml {
    Value,
    Array,
    Nested,
}

impl Column {
    /// The expression whose text is the stored value. The output function of `xml` rewrites a document's start.
    pub fn exact_sql(&self) -> String {
        let cast = match self.xml {
            Some(Xml::Value) => "::text",
            Some(Xml::Array) => "::text[]",
            Some(Xml::Nested) | None => "",
        };
        format!("{}{cast}", ident(&self.name))
    }

    /// Whether a copy must have the same value. As in a restore, the target recomputes a generated
    /// column, and its function may have changed.
    pub fn is_compared(&self) -> bool {
        !self.generated || self.is_key
    }

    /// Whether even a fresh copy can have another value.
    pub fn may_change(&self) -> bool {
        self.generated || self.xml == Some(Xml::Nested)
    }
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct KeyColumn {
    pub name: String,
    pub type_sql: String,
    /// The index's equality operator. A bare `=` would miss one that an extension defines.
    pub equals: String,
    /// Absent if the index has no order, or takes a whole class of types.
    pub order: Option<KeyOrder>,
}

/// The index's operators for a key column, and the type that they take.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct KeyOrder {
    pub type_sql: String,
    pub at_least: String,
    pub at_most: String,
}

impl Table {
    /// The quoted, schema-qualified name.
    pub fn sql(&self) -> String {
        qualified(&self.schema, &self.name)
    }

    /// An expression for the bytes that a row takes, without its indexes. It reads no out-of-line value.
    pub fn row_bytes_sql(&self) -> String {
        let stored = self.columns.iter().filter(|column| !column.generated);
        let sizes =
            stored.map(|column| format!(" + coalesce(pg_column_size({}), 0)", ident(&column.name)));
        format!("{ROW_HEADER_BYTES}::bigint{}", String::from_iter(sizes))
    }

    /// The indexed expression for a row's slot.
    pub fn slot_sql(&self) -> String {
        format!(
            "annulus.slot({}::{})",
            ident(&self.tenant),
            self.tenant_type.sql()
        )
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.schema, self.name)
    }
}

impl TenantType {
    pub fn sql(self) -> &'static str {
        match self {
            Self::Bigint => "bigint",
            Self::Uuid => "uuid",
            Self::Text => "text",
        }
    }
}
