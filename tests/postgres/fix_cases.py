"""Every kind of fix, with a statement that shows what it does to an application."""

from dataclasses import dataclass

from harness.pg_server import APP, NEWEST, OLDEST

CLERK = "clerk"
# Each case has a schema of its own, which starts with these. `firms` is shared, and `log` is local.
BASE = """
CREATE TABLE firms (id int PRIMARY KEY, code int UNIQUE); INSERT INTO firms VALUES (1, 1), (2, 2);
CREATE TABLE parent (id int PRIMARY KEY, org int NOT NULL); INSERT INTO parent VALUES (1, 1), (2, 2);
CREATE TABLE log (event text);
CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql SET search_path FROM CURRENT
    AS 'BEGIN INSERT INTO log VALUES (TG_OP); RETURN NEW; END';
"""
# The oldest version is built without ICU, so its collation only claims to be nondeterministic.
COLLATION = {
    OLDEST: """CREATE COLLATION caseless FROM "C";
        UPDATE pg_collation SET collisdeterministic = false WHERE collname = 'caseless';""",
    NEWEST: "CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false);",
}


@dataclass
class Fix:
    schema: str
    # Works before the script, and has the same result after it.
    statement: str
    # If set, the fix is left to the user with these words, and accepting it changes the statement's result.
    decision: str = ""
    # Works only before the script, which says that it may refuse such a statement.
    refused: str = ""


def child(org: str = "NOT NULL", key: str = "") -> str:
    """A table with its own tenant column."""
    return f"""CREATE TABLE child (id int PRIMARY KEY, org int {org}, parent int REFERENCES parent {key});
        INSERT INTO child VALUES (1, 2, 2);"""


def derived(key: str = "") -> str:
    """A table whose tenant must come from its parent."""
    return f"""CREATE TABLE child (id int PRIMARY KEY, parent int NOT NULL REFERENCES parent {key});
        INSERT INTO child VALUES (1, 2);"""


def lone(org: str) -> str:
    return f"CREATE TABLE child (id int PRIMARY KEY, org int {org}); INSERT INTO child VALUES (1, 2);"


def trigger(name: str, when: str, mode: str = "") -> str:
    return f"""CREATE TRIGGER {name} {when} ON child FOR EACH ROW EXECUTE FUNCTION log();
        ALTER TABLE child ENABLE {mode} TRIGGER {name};"""


CHILDREN, LOG = "SELECT id, parent FROM child ORDER BY id", "TABLE log"
ADD_CHILD = "INSERT INTO child (id, parent) VALUES (5, 2) RETURNING id"
DELETE_PARENT = f"DELETE FROM parent WHERE id = 2; {CHILDREN}"
DELETE_FIRM = "DELETE FROM firms WHERE id = 2 RETURNING id"
CHANGE_FIRM = "UPDATE firms SET id = 9 WHERE id = 2 RETURNING id"
FOLLOWS_FIRM = "REFERENCES firms ON UPDATE CASCADE"
PARENT_FOLLOWS_FIRM = f"ALTER TABLE parent ADD FOREIGN KEY (org) {FOLLOWS_FIRM};"
CLERK_INSERTS = f"GRANT INSERT, SELECT ON child TO {CLERK};"
AS_CLERK = f"SET LOCAL ROLE {CLERK};"
AS_LOADER = "RESET ROLE; SET LOCAL session_replication_role = replica;"
TOUCH = f"UPDATE child SET id = id; {LOG}"
RULE = (
    "CREATE RULE noted AS ON UPDATE TO child DO ALSO INSERT INTO log VALUES ('rule');"
)

FIXES = {
    # A second foreign key
    "key_deletes": Fix(
        child(key="ON DELETE CASCADE"),
        DELETE_PARENT,
        refused="INSERT INTO child VALUES (2, 1, 2)",
    ),
    "key_updates": Fix(
        child(key="ON UPDATE CASCADE"),
        f"UPDATE parent SET id = 9 WHERE id = 2; {CHILDREN}",
        refused="UPDATE parent SET org = 1",
    ),
    "key_sets_null": Fix(child(key="ON DELETE SET NULL"), DELETE_PARENT),
    "key_sets_default": Fix(
        child(key="ON DELETE SET DEFAULT ON UPDATE SET NULL")
        + "ALTER TABLE child ALTER parent SET DEFAULT 1",
        DELETE_PARENT,
        "its SET DEFAULT would fail",
    ),
    "key_unenforced": Fix(
        child() + "RESET ROLE; ALTER TABLE parent DISABLE TRIGGER ALL",
        DELETE_PARENT,
        "it is not enforced",
    ),
    "both_tenants_cascade": Fix(
        PARENT_FOLLOWS_FIRM + child(f"NOT NULL {FOLLOWS_FIRM}"), CHANGE_FIRM
    ),
    "parent_tenant_cascades": Fix(
        PARENT_FOLLOWS_FIRM + derived(), CHANGE_FIRM, "only one of the two tables"
    ),
    "child_tenant_cascades": Fix(
        child(f"NOT NULL {FOLLOWS_FIRM}"), CHANGE_FIRM, "only one of the two tables"
    ),
    "child_tenant_resets": Fix(
        child("NOT NULL DEFAULT 1 REFERENCES firms ON DELETE SET DEFAULT"),
        DELETE_FIRM,
        "only one of the two tables",
    ),
    # A tenant column that a trigger fills
    "filled": Fix(
        derived("ON UPDATE CASCADE DEFERRABLE INITIALLY DEFERRED"),
        f"{ADD_CHILD}; UPDATE parent SET id = 9 WHERE id = 2; UPDATE child SET parent = 1 WHERE id = 1; {CHILDREN}",
        refused="INSERT INTO child VALUES (7, 7); INSERT INTO parent VALUES (7, 1)",
    ),
    "column_of_domain": Fix(
        "CREATE DOMAIN firm AS int NOT NULL DEFAULT 1; ALTER TABLE parent ALTER org TYPE firm;"
        + derived(),
        ADD_CHILD,
    ),
    "backfill": Fix(derived() + trigger("touch", "BEFORE UPDATE"), LOG),
    "backfill_rule": Fix(derived() + RULE, LOG),
    "backfill_always": Fix(
        derived() + trigger("touch", "AFTER UPDATE", "ALWAYS"),
        LOG,
        "the backfill would fire trigger touch",
    ),
    "column_sets_default": Fix(
        derived("ON DELETE SET DEFAULT")
        + "ALTER TABLE child ALTER parent SET DEFAULT 1",
        "DELETE FROM parent WHERE id = 2; SELECT to_jsonb(child) ->> 'org' FROM child",
        "to the tenant of the default parent",
    ),
    "trigger_name_taken": Fix(
        derived() + trigger("fill_tenant", "BEFORE INSERT"),
        f"{ADD_CHILD}; {LOG}",
        "would replace your trigger",
    ),
    "parent_set_later": Fix(
        derived()
        + """CREATE FUNCTION adopt() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.parent := 2; RETURN NEW; END';
        CREATE TRIGGER set_parent BEFORE INSERT ON child FOR EACH ROW EXECUTE FUNCTION adopt()""",
        "INSERT INTO child (id) VALUES (5) RETURNING id",
        "before your trigger set_parent",
    ),
    "parent_generated": Fix(
        "CREATE TABLE child (id int PRIMARY KEY, parent int NOT NULL GENERATED ALWAYS AS (id / 10) STORED REFERENCES parent)",
        "INSERT INTO child (id) VALUES (20) RETURNING id",
        "before it is generated",
    ),
    "parent_unreadable": Fix(
        derived() + CLERK_INSERTS, AS_CLERK + ADD_CHILD, f"fail for role {CLERK}"
    ),
    "parent_hidden": Fix(
        f"""{derived()} {CLERK_INSERTS} GRANT SELECT ON parent TO {CLERK};
        ALTER TABLE parent ENABLE ROW LEVEL SECURITY; CREATE POLICY first ON parent USING (id = 1)""",
        AS_CLERK + ADD_CHILD,
        "hides the parent",
    ),
    # NOT NULL
    "required": Fix(
        lone("CONSTRAINT tenant_not_null CHECK (org <> 0)"),
        "SELECT conname FROM pg_constraint WHERE conrelid = 'child'::regclass AND contype = 'c'",
        refused="INSERT INTO child VALUES (2, NULL)",
    ),
    "required_has_default": Fix(
        lone("DEFAULT 1 REFERENCES firms ON DELETE SET DEFAULT"), DELETE_FIRM
    ),
    "required_sets_null": Fix(
        lone("REFERENCES firms ON DELETE SET NULL"), DELETE_FIRM, "can set it to NULL"
    ),
    "required_null_default": Fix(
        lone(
            "DEFAULT current_setting('my.org', true)::int REFERENCES firms ON DELETE SET DEFAULT"
        ),
        DELETE_FIRM,
        "can set it to NULL",
    ),
    "required_cascades_null": Fix(
        lone("REFERENCES firms (code) ON UPDATE CASCADE"),
        "UPDATE firms SET code = NULL RETURNING id",
        "can set it to NULL",
    ),
    # A primary key
    "primary_from_index": Fix(
        "CREATE TABLE child (org int NOT NULL); CREATE UNIQUE INDEX ON child (org)",
        "INSERT INTO child VALUES (1), (1) ON CONFLICT (org) DO NOTHING RETURNING org",
    ),
    "primary_from_constraint": Fix(
        "CREATE TABLE child (org int NOT NULL CONSTRAINT once UNIQUE)",
        "INSERT INTO child VALUES (1), (1) ON CONFLICT ON CONSTRAINT once DO NOTHING RETURNING org",
    ),
    "primary_of_partitions": Fix(
        """CREATE TABLE child (org int NOT NULL UNIQUE, parent int REFERENCES parent) PARTITION BY LIST (org);
        CREATE TABLE part PARTITION OF child DEFAULT""",
        "INSERT INTO child VALUES (1, 1), (1, 1) ON CONFLICT (org) DO NOTHING RETURNING org",
    ),
    "primary_column": Fix(
        "CREATE TABLE child (org int NOT NULL)",
        "INSERT INTO child VALUES (1), (1) RETURNING org",
    ),
    "primary_stricter": Fix(
        """CREATE TABLE child (org int NOT NULL, name text COLLATE public.caseless NOT NULL);
        CREATE UNIQUE INDEX ON child (org, name COLLATE "C")""",
        "INSERT INTO child VALUES (1, 'a'), (1, 'A') RETURNING name",
        "could refuse values",
    ),
    # The rest
    "spelled": Fix(
        """CREATE TABLE child (id int PRIMARY KEY, org text COLLATE public.caseless NOT NULL);
        INSERT INTO child VALUES (1, 'acme'), (2, 'Acme')""",
        "SELECT count(*) FROM child WHERE org = 'acme'",
        "each spelling of a tenant",
    ),
    "logged": Fix(lone("NOT NULL") + "ALTER TABLE child SET UNLOGGED", "TABLE child"),
    "logged_published": Fix(
        lone("NOT NULL")
        + f"""ALTER TABLE child SET UNLOGGED; RESET ROLE;
        CREATE PUBLICATION feed FOR TABLES IN SCHEMA CURRENT_SCHEMA WITH (publish = 'insert'); SET ROLE {APP}""",
        "SELECT tablename FROM pg_publication_tables ORDER BY 1",
        "publication feed would then include it",
    ),
    "replica_trigger": Fix(
        lone("NOT NULL") + trigger("touch", "AFTER UPDATE", "REPLICA"),
        TOUCH,
        "would start to fire",
    ),
    "always_trigger": Fix(
        lone("NOT NULL") + trigger("touch", "AFTER UPDATE", "ALWAYS"),
        AS_LOADER + TOUCH,
        "would no longer fire",
    ),
    "replica_rule": Fix(
        lone("NOT NULL") + RULE + "ALTER TABLE child ENABLE REPLICA RULE noted",
        TOUCH,
        "would start to fire",
    ),
    "ranges": Fix(
        "CREATE TABLE child (id bigserial PRIMARY KEY, org int NOT NULL)",
        "INSERT INTO child (org) VALUES (1), (1) RETURNING org",
    ),
    "wheel": Fix(
        """CREATE SEQUENCE turns MAXVALUE 100 CYCLE;
        CREATE TABLE child (org int PRIMARY KEY, turn int DEFAULT nextval('turns'))""",
        "SELECT count(nextval('turns')) FROM generate_series(1, 250)",
        "inserts fail once the sequence reaches its end",
    ),
}

SCHEMA = "".join(
    f"""SET ROLE {APP}; CREATE SCHEMA {name}; GRANT USAGE ON SCHEMA {name} TO {CLERK}; SET search_path = {name};
    {BASE} {fix.schema};"""
    for name, fix in FIXES.items()
)
LISTING = "".join(
    f'[[{section}]]\nschema = "{name}"\nname = "{table}"\n{tenant}\n'
    for name in FIXES
    for section, table, tenant in [
        ("table", "parent", 'tenant = "org"'),
        ("table", "child", 'tenant = "org"'),
        ("reference", "firms", ""),
        ("local", "log", ""),
    ]
)
