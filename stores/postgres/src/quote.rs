//! Quoting for names and text in generated SQL.

/// Quotes an identifier.
pub(crate) fn ident(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a name and its schema.
pub(crate) fn qualified(schema: &str, name: &str) -> String {
    format!("{}.{}", ident(schema), ident(name))
}

/// Quotes a string. The result does not depend on `standard_conforming_strings`.
pub(crate) fn literal(text: &str) -> String {
    let prefix = if text.contains('\\') { "E" } else { "" };
    format!(
        "{prefix}'{}'",
        text.replace('\\', "\\\\").replace('\'', "''")
    )
}

/// Quotes code, which stays readable.
pub(crate) fn dollar_quoted(code: &str) -> String {
    let mut tag = "$$".to_owned();
    // The code's last character could also start the closing tag.
    while format!("{code}$").contains(&tag) {
        tag.insert(1, '_');
    }
    format!("{tag}{code}{tag}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_backslashes_stay_text() {
        assert_eq!(qualified("a.b", r#"c"; --"#), r#""a.b"."c""; --""#);
        assert_eq!(dollar_quoted("a $$ $_"), "$__$a $$ $_$__$");
        assert_eq!(literal("it's"), "'it''s'");
        assert_eq!(literal(r"\'"), r"E'\\'''");
    }
}
