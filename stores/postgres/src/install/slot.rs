//! Generates `annulus.slot`, which must agree with the clients.

use crate::{Config, SlotFunction, quote::literal};

/// The settings that decide a tenant's slot. Databases store this text, so its form must not change.
pub(super) fn settings(config: &Config) -> String {
    let function = match config.slot_function {
        SlotFunction::Md5 => "\"md5\"".to_owned(),
        SlotFunction::Modulo => format!("\"modulo\", modulus = {}", modulus(config)),
    };
    format!(
        "slot_bits = {}, slot_function = {function}",
        config.slot_bits
    )
}

fn modulus(config: &Config) -> u32 {
    config.modulus.unwrap_or(config.slots())
}

/// Creates the schema and the functions. PL/pgSQL compiles them once per session, whereas the planner
/// would inline an SQL function again for each statement that touches the index.
pub(super) fn sql(config: &Config) -> String {
    let types = match config.slot_function {
        SlotFunction::Md5 => &["bigint", "uuid", "text"][..],
        SlotFunction::Modulo => &["bigint", "text"][..],
    };
    let mut sql = include_str!("../../sql/slot.sql")
        .replace("{settings}", &literal(&settings(config)))
        .replace("{count}", &config.slots().to_string());
    for name in types {
        let body = body(config, name);
        sql += &format!(
            "\nCREATE OR REPLACE FUNCTION annulus.slot(tenant {name}) RETURNS integer\n\
             LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE COST 10 AS $$\n{body}\nEND $$;\n"
        );
    }
    sql
}

/// Each written row runs this several times.
fn body(config: &Config, tenant_type: &str) -> String {
    // The other types print as ASCII in every encoding.
    let text = if tenant_type == "text" {
        "pg_catalog.convert_to(tenant, 'UTF8')"
    } else {
        "tenant::pg_catalog.text"
    };
    let digest = format!("pg_catalog.decode(pg_catalog.md5({text}), 'hex')");
    // `md5-64` is little-endian, so the slot's bits are in the digest's eighth and seventh byte.
    match (config.slot_function, config.slot_bits) {
        (SlotFunction::Md5, bits @ ..=8) => format!(
            "BEGIN\n    RETURN pg_catalog.get_byte({digest}, 7) >> {};",
            8 - bits
        ),
        (SlotFunction::Md5, bits) => format!(
            "DECLARE\n    digest bytea := {digest};\n\
             BEGIN\n    RETURN (pg_catalog.get_byte(digest, 7) * 256 + pg_catalog.get_byte(digest, 6)) >> {};",
            16 - bits
        ),
        (SlotFunction::Modulo, _) => {
            format!(
                "BEGIN\n    RETURN ((tenant::bigint % {0}::bigint)::integer + {0}) % {0};",
                modulus(config)
            )
        }
    }
}
