//! Guesses from foreign keys and names whether each table is sharded, shared or local.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::Deserialize;

/// The tables in which common tools record the migrations that they have applied.
pub(crate) const LEDGERS: [&str; 16] = [
    "__EFMigrationsHistory",
    "__diesel_schema_migrations",
    "__drizzle_migrations",
    "_prisma_migrations",
    "_sqlx_migrations",
    "SequelizeMeta",
    "alembic_version",
    "ar_internal_metadata",
    "atlas_schema_revisions",
    "databasechangelog",
    "django_migrations",
    "flyway_schema_history",
    "goose_db_version",
    "knex_migrations",
    "migrations",
    "schema_migrations",
];

#[derive(Debug, Deserialize)]
pub(super) struct Table {
    id: u32,
    pub schema: String,
    pub name: String,
    pub columns: Vec<Column>,
    keys: Vec<Key>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Column {
    pub name: String,
    is_required: bool,
    /// The class of its type, if a tenant can have that type.
    pub kind: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Key {
    parent: u32,
    /// Each of its columns, and the parent's.
    columns: Vec<(String, String)>,
    /// Whether a unique index keeps two rows from pointing to the same parent.
    is_unique: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// With the name of its tenant column.
    Sharded(String),
    Shared,
    Local,
}

#[derive(Clone, Debug)]
pub(super) struct Verdict {
    pub class: Class,
    pub reason: String,
    /// Whether the schema leaves no reasonable doubt.
    pub is_certain: bool,
}

impl Table {
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    fn requires(&self, key: &Key) -> bool {
        let mut columns = key.columns.iter();
        columns.all(|(name, _)| self.column(name).is_some_and(|column| column.is_required))
    }

    /// Whether a column's name says that it points to this table, as `org_id` does for `shop_orgs`.
    fn is_named_by(&self, column: &str) -> bool {
        let plain = |text: &str| text.to_lowercase().replace('_', "");
        let column = plain(column);
        let Some(stem) = column.strip_suffix("id").filter(|stem| !stem.is_empty()) else {
            return false;
        };
        let plurals = [
            stem.to_owned(),
            format!("{stem}s"),
            format!("{stem}es"),
            format!("{}ies", stem.trim_end_matches('y')),
        ];
        let unprefixed = self.name.split_once('_').map(|parts| parts.1);
        let mut names = [Some(&*self.name), unprefixed].into_iter().flatten();
        names.any(|name| plurals.contains(&plain(name)))
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.schema {
            "public" => f.write_str(&self.name),
            schema => write!(f, "{schema}.{}", self.name),
        }
    }
}

struct Schema<'a> {
    tables: &'a [Table],
    root: &'a Table,
    tenant: &'a Column,
    verdicts: BTreeMap<u32, Verdict>,
}

/// Returns a verdict for each table. `tenant` is a column of `root`.
pub(super) fn classify(tables: &[Table], root: &Table, tenant: &Column) -> Vec<Verdict> {
    let first = certain(
        Class::Sharded(tenant.name.clone()),
        "--tenant names it".to_owned(),
    );
    let mut schema = Schema {
        tables,
        root,
        tenant,
        verdicts: [(root.id, first)].into(),
    };
    // Each finding can give a stronger rule another table, so the search starts again from the top.
    let rules = [
        Schema::by_tenant_column,
        Schema::by_required_parent,
        Schema::by_referrer,
        Schema::by_optional_key,
        Schema::by_shared_parents,
    ];
    while rules.into_iter().any(|rule| schema.apply(rule)) {}
    schema.doubt_owned_tables();
    let verdict = |table: &Table| schema.verdicts.get(&table.id).cloned();
    Vec::from_iter(
        tables
            .iter()
            .map(|table| verdict(table).unwrap_or_else(|| schema.unrelated(table))),
    )
}

fn certain(class: Class, reason: String) -> Verdict {
    Verdict {
        class,
        reason,
        is_certain: true,
    }
}

fn doubtful(class: Class, reason: String) -> Verdict {
    Verdict {
        is_certain: false,
        ..certain(class, reason)
    }
}

impl<'a> Schema<'a> {
    /// Returns whether the rule decided on any table.
    fn apply(&mut self, rule: fn(&Self, &Table) -> Option<Verdict>) -> bool {
        let open = self
            .tables
            .iter()
            .filter(|table| !self.verdicts.contains_key(&table.id));
        let found = Vec::from_iter(open.filter_map(|table| Some((table.id, rule(self, table)?))));
        let has_found = !found.is_empty();
        self.verdicts.extend(found);
        has_found
    }

    /// A table whose rows each have their own sharded row may hold tenants' data, and so may those that it owns in turn.
    fn doubt_owned_tables(&mut self) {
        let mut owners: Vec<&Table> = self
            .tables
            .iter()
            .filter(|table| self.tenant_of(table.id).is_some())
            .collect();
        let mut seen = BTreeSet::new();
        while let Some(owner) = owners.pop() {
            for key in &owner.keys {
                if key.is_unique
                    && owner.requires(key)
                    && let Some(verdict) = self.verdicts.get_mut(&key.parent)
                    && verdict.class == Class::Shared
                    && seen.insert(key.parent)
                {
                    let reason = format!(
                        "{}. But each row of {owner} has one of its own, so they may belong to tenants. \
                         If so, add a tenant column, fill it, and make this a [[table]]",
                        verdict.reason
                    );
                    *verdict = doubtful(Class::Shared, reason);
                    owners.extend(self.table(key.parent));
                }
            }
        }
    }

    fn table(&self, id: u32) -> Option<&'a Table> {
        self.tables.iter().find(|table| table.id == id)
    }

    fn tenant_of(&self, id: u32) -> Option<&str> {
        match &self.verdicts.get(&id)?.class {
            Class::Sharded(tenant) => Some(tenant),
            Class::Shared | Class::Local => None,
        }
    }

    /// The table's columns that a foreign key pairs with a tenant column.
    fn paired<'t>(&self, table: &'t Table) -> Vec<&'t Column> {
        let is_paired = |column: &&Column| {
            table.keys.iter().any(|key| {
                let mut pairs = key.columns.iter();
                pairs.any(|(own, theirs)| {
                    *own == column.name && self.tenant_of(key.parent) == Some(theirs)
                })
            })
        };
        table.columns.iter().filter(is_paired).collect()
    }

    /// How many sharded tables have a tenant column of this name.
    fn uses(&self, name: &str) -> usize {
        let tenants = self.verdicts.keys().filter_map(|id| self.tenant_of(*id));
        tenants
            .filter(|tenant| *tenant == name && !tenant.eq_ignore_ascii_case("id"))
            .count()
    }

    fn is_named_like_tenant(&self, column: &Column) -> bool {
        column.kind == self.tenant.kind
            && (self.uses(&column.name) > 0
                || self.tenant.name.eq_ignore_ascii_case("id")
                    && self.root.is_named_by(&column.name))
    }

    /// The name for a tenant column that the fixes will add.
    fn usual_name(&self) -> String {
        let tenants = self.verdicts.keys().filter_map(|id| self.tenant_of(*id));
        let usual = tenants.min_by_key(|tenant| (Reverse(self.uses(tenant)), *tenant));
        usual
            .filter(|tenant| self.uses(tenant) > 0)
            .unwrap_or("tenant_id")
            .to_owned()
    }

    fn by_tenant_column(&self, table: &Table) -> Option<Verdict> {
        let paired = self.paired(table);
        let named = table
            .columns
            .iter()
            .filter(|candidate| self.is_named_like_tenant(candidate));
        // A null in a column of another name, such as `last_org_id`, is no sign of ownership.
        let mut candidates = Vec::from_iter(
            named.chain(
                paired
                    .iter()
                    .copied()
                    .filter(|candidate| candidate.is_required),
            ),
        );
        candidates.sort_by_key(|candidate| !candidate.is_required);
        let column = *candidates.first()?;
        let class = Class::Sharded(column.name.clone());
        let name = &column.name;
        Some(
            match paired.iter().find(|candidate| candidate.name != *name) {
                Some(other) => doubtful(
                    class,
                    format!(
                        "both {name} and {} hold a tenant, and a row moves with only one",
                        other.name
                    ),
                ),
                None if !column.is_required => doubtful(
                    class,
                    format!(
                        "{name} holds a tenant but allows NULL. If its rows belong to no tenant, it is a [[reference]]"
                    ),
                ),
                None if paired.is_empty() => {
                    let reason = format!("{name} has the name and type of the tenant column");
                    match self.doubt_about_name(table, name) {
                        Some(doubt) => doubtful(class, format!("{reason}, but {doubt}")),
                        None => certain(class, reason),
                    }
                }
                None => certain(class, format!("a foreign key makes {name} a tenant")),
            },
        )
    }

    /// Why a column with the name of another table's tenant column may hold something else.
    fn doubt_about_name(&self, table: &Table, name: &str) -> Option<String> {
        let mut keys = table.keys.iter();
        let other = keys.find(
            |key| matches!(&key.columns[..], [(own, theirs)] if own == name && theirs != name),
        );
        if let Some(parent) = other.and_then(|key| self.table(key.parent)) {
            return Some(format!("it points to {parent}"));
        }
        let is_specific = name == self.tenant.name || self.root.is_named_by(name);
        (!is_specific).then(|| format!("nothing shows that it points to {}", self.root))
    }

    fn sharded_parent(&self, table: &Table, is_required: bool) -> Option<&'a Table> {
        let mut keys = table
            .keys
            .iter()
            .filter(|key| self.tenant_of(key.parent).is_some());
        self.table(keys.find(|key| table.requires(key) == is_required)?.parent)
    }

    fn by_required_parent(&self, table: &Table) -> Option<Verdict> {
        let (parent, name) = (self.sharded_parent(table, true)?, self.usual_name());
        let reason = format!(
            "each row belongs to one of {parent}. The fixes from `install` add {name}, which a trigger fills"
        );
        Some(certain(Class::Sharded(name), reason))
    }

    fn by_referrer(&self, table: &Table) -> Option<Verdict> {
        let referrer = self.tables.iter().find(|other| {
            self.verdicts.contains_key(&other.id)
                && other.keys.iter().any(|key| key.parent == table.id)
        })?;
        let reason = format!("{referrer} points to it, so every shard needs its rows");
        Some(match self.sharded_parent(table, false) {
            Some(parent) => doubtful(
                Class::Shared,
                format!(
                    "{reason}. Its own foreign key to the sharded table {parent} must then be dropped"
                ),
            ),
            None => certain(Class::Shared, reason),
        })
    }

    fn by_optional_key(&self, table: &Table) -> Option<Verdict> {
        let parent = self.sharded_parent(table, false)?;
        let name = self
            .paired(table)
            .first()
            .map_or_else(|| self.usual_name(), |column| column.name.clone());
        let reason = format!(
            "its foreign key to {parent} allows NULL, so some rows may have no tenant. Fill {name} in every row, or drop that key"
        );
        Some(doubtful(Class::Sharded(name), reason))
    }

    fn by_shared_parents(&self, table: &Table) -> Option<Verdict> {
        let is_shared = |key: &&Key| {
            self.verdicts
                .get(&key.parent)
                .is_some_and(|verdict| verdict.class == Class::Shared)
        };
        let parent = self.table(table.keys.iter().find(is_shared)?.parent)?;
        Some(doubtful(
            Class::Shared,
            format!(
                "it points to the shared table {parent}, and to no sharded one. If one shard is enough for it, it is [[local]]"
            ),
        ))
    }

    fn unrelated(&self, table: &Table) -> Verdict {
        if LEDGERS.contains(&&*table.name) {
            return certain(
                Class::Shared,
                "it records migrations, so a new shard needs a copy".to_owned(),
            );
        }
        let sharded = self
            .tables
            .iter()
            .filter(|other| self.tenant_of(other.id).is_some());
        let mut links = sharded.flat_map(|parent| {
            let columns = table
                .columns
                .iter()
                .filter(|column| parent.is_named_by(&column.name));
            columns.map(move |column| (&column.name, parent))
        });
        let reason = match links.next() {
            Some((column, parent)) => format!(
                "{column} may point to {parent} without a foreign key. If so, add that key and make this a [[table]], or a move leaves its rows behind"
            ),
            None => {
                "nothing links it to a tenant. If every shard needs its rows, it is a [[reference]]"
                    .to_owned()
            }
        };
        doubtful(Class::Local, reason)
    }
}
