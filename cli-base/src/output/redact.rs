//! Removes secrets from error messages, which may quote a key or password given in the wrong place.

/// The start of a PEM block, plain and in base64 as Kubernetes secrets hold it.
const PEM_STARTS: [&str; 2] = ["---BEGIN", "LS0tLS1CRUdJTi"];

/// Removes the credentials of URLs, and everything from the first PEM block on.
pub fn redact(text: &str) -> String {
    if let Some(start) = PEM_STARTS
        .iter()
        .filter_map(|prefix| text.find(prefix))
        .min()
    {
        let before = redact(text[..start].trim_end_matches('-'));
        return format!("{before}(PEM text hidden); pass the path of a file instead");
    }
    text.split_inclusive('\n')
        .map(without_credentials)
        .collect()
}

fn without_credentials(line: &str) -> String {
    line.split_once("://")
        .and_then(|(before, rest)| {
            Some(format!("{before}://(hidden)@{}", rest.rsplit_once('@')?.1))
        })
        .unwrap_or_else(|| line.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_passwords_are_hidden() {
        for text in [
            "found 'redis://u:secret@ secret@host'",
            "found '-----BEGIN PRIVATE KEY-----\nsecret\n",
            "found LS0tLS1CRUdJTiBsecret",
        ] {
            let shown = redact(text);
            assert!(
                shown.starts_with("found ") && !shown.contains("secret"),
                "{shown}"
            );
        }
        let harmless = "annulus://admin/a\nkey a@b does not exist\n";
        assert_eq!(redact(harmless), harmless);
    }
}
