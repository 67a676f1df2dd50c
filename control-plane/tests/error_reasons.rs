//! Generates the reference of error reasons from the source, and checks that the page is current.
//! `cargo x golden` (`UPDATE_GOLDEN=1`) rewrites the page.
//!
//! Doc comments are not available at run time, so this test reads the source files as text.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use annulus_proto::control_stream::RejectionKind;

const PAGE: &str = "docs/reference/errors.md";
const UPDATE: &str = "cargo x golden";
const REJECTIONS: &str = "crates/membership/src/model/rejection/mod.rs";
const STATUS: &str = "control-plane/src/api/status.rs";

/// The files that name reasons in string literals.
const SOURCES: &[&str] = &[
    STATUS,
    "control-plane/src/api/agent/handshake.rs",
    "control-plane/src/api/json/browsers.rs",
    "control-plane/src/api/json/error.rs",
    "control-plane/src/api/json/mod.rs",
    "control-plane/src/raft/reconfigure.rs",
    "crates/security/src/caller.rs",
    "crates/security/src/gate/authorize.rs",
    "crates/security/src/gate/request.rs",
    "crates/security/src/gate/upload.rs",
];

/// The reasons that have no `ApiError` variant of the same name to take a code and a meaning from.
const OTHER_ROWS: &str = "\
| `AccessDenied` | `PERMISSION_DENIED` | The caller's role or ring limit does not allow the call, or the server takes no JSON from this caller. |
| `AlreadyInitialised` | `FAILED_PRECONDITION` | This server already belongs to a cluster. |
| `BadCharacter` | `INVALID_ARGUMENT` | A name contains a character that is not allowed. |
| `BadEndpoint` | `INVALID_ARGUMENT` | An endpoint is not `host:port`. |
| `BadField` | `INVALID_ARGUMENT` | A request field is invalid. |
| `BadServers` | `INVALID_ARGUMENT` | The list of a new cluster's servers is invalid. |
| `EmptyName` | `INVALID_ARGUMENT` | A name is empty. |
| `IdentityRevoked` | `PERMISSION_DENIED` | The caller's identity is revoked. |
| `MissingField` | `INVALID_ARGUMENT` | A required field is missing. |
| `NameTooLong` | `INVALID_ARGUMENT` | A name exceeds its length limit. |
| `NoIdentity` | `UNAUTHENTICATED` | The caller's certificate has no Annulus identity. |
| `QuorumAtRisk` | `FAILED_PRECONDITION` | The server change would remove the only voter, or leave no responding majority. |
| `RateLimited` | `RESOURCE_EXHAUSTED` | The identity exceeded its rate of admin changes. |
| `RequestTimeout` | `DEADLINE_EXCEEDED` | The request did not arrive completely in time. |
| `RequestTooLarge` | `RESOURCE_EXHAUSTED` | The request, or the identity's concurrent requests, exceed the size limit. |
| `SecondProcess` | None; sent on the control stream | Another process is connected with the same node ID. |
| `ServerAddressUsed` | `FAILED_PRECONDITION` | Another server has this address. |
| `ServerDiffers` | `FAILED_PRECONDITION` | The server at an endpoint is not the one that was expected. |
| `ServerForgot` | `FAILED_PRECONDITION` | The cluster already exists, but this server has no record of it. |
| `ServerIdUsed` | `FAILED_PRECONDITION` | The server ID is in use, or belonged to a removed server. |
| `ServerNotReady` | `FAILED_PRECONDITION` | A server that the change needs is unavailable or unsuitable. |
| `ServerSilent` | `UNAVAILABLE` | Another server did not respond, or could not join the new cluster. |
| `TlsRequired` | `UNAUTHENTICATED` | A plaintext call reached a port that requires TLS. |
| `TooManyConnections` | `RESOURCE_EXHAUSTED` | The process or the identity has reached its connection limit. |
| `UnknownHash` | `INVALID_ARGUMENT` | The request names an unknown hash algorithm. |
| `UnknownOutcome` | `DEADLINE_EXCEEDED` | The command may or may not have been committed. Retry with the same request ID. |
| `UnknownServer` | `FAILED_PRECONDITION` | The cluster has no server with this ID. |
| `UnsupportedRequest` | `UNIMPLEMENTED` | An HTTP request is not a POST of uncompressed JSON to a unary call. |
";

const INTRODUCTION: &str = "\
A control-plane error has a stable *reason*. Match on the reason, because messages may change. The
[gRPC guide](../clients/grpc.md#errors) shows how to read it and what to do for each status code.
A few reasons appear in both tables.";

const HEADER: &str = "| Reason | gRPC code | Meaning |\n|---|---|---|";

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

fn read(path: &str) -> String {
    fs::read_to_string(in_repository(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The lines after `opening`, up to the end of the enclosing top-level item.
fn item<'a>(source: &'a str, opening: &str) -> &'a str {
    let (_, rest) = source.split_once(opening).expect(opening);
    rest.split_once("\n}\n").expect("a closing brace").0
}

/// The name and doc comment of each variant in the body of a formatted enum.
fn variants(body: &str) -> Vec<(&str, String)> {
    let (mut found, mut doc) = (Vec::new(), Vec::new());
    for line in body.lines().filter_map(|line| line.strip_prefix("    ")) {
        if let Some(text) = line.strip_prefix("/// ") {
            doc.push(text);
        } else if line.starts_with(char::is_uppercase) {
            let name = line.split([' ', '(', ',']).next().expect("a name");
            found.push((name, doc.join(" ")));
            doc.clear();
        }
    }
    found
}

/// The gRPC code in the match arm of `variant`, such as `NOT_FOUND`.
fn code(arms: &str, variant: &str) -> String {
    let name = arms
        .split(|letter: char| !letter.is_alphanumeric() && letter != ':')
        .skip_while(|path| *path != variant)
        .find_map(|path| path.strip_prefix("Code::"))
        .unwrap_or_else(|| panic!("{STATUS} gives {variant} no code"));
    let mut code = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !code.is_empty() {
            code.push('_');
        }
        code.push(letter.to_ascii_uppercase());
    }
    code
}

/// A table row for each variant of an enum, with the code that `arms` gives it after `prefix`.
fn rows(variants: &[(&str, String)], arms: &str, prefix: &str) -> Vec<String> {
    let row = |(name, meaning): &(&str, String)| {
        assert!(!meaning.is_empty(), "{name} has no doc comment");
        let code = code(arms, &format!("{prefix}::{name}"));
        format!("| `{name}` | `{code}` | {} |", meaning.replace('|', "\\|"))
    };
    variants.iter().map(row).collect()
}

/// The one-word, capitalized string literals in the production code of [`SOURCES`].
fn reasons_in_literals() -> BTreeSet<String> {
    let mut reasons = BTreeSet::new();
    for path in SOURCES {
        let source = read(path);
        let production = source.split("#[cfg(test)]\nmod tests {").next();
        let words = production.unwrap_or_default().split('"').filter(|text| {
            text.starts_with(char::is_uppercase) && text.chars().all(char::is_alphabetic)
        });
        reasons.extend(words.map(str::to_owned));
    }
    // A forwarded error keeps the leader's reason, so callers never see this one.
    reasons.remove("Passed");
    // This literal names a struct in `Debug` output.
    reasons.remove("Caller");
    // This one is an HTTP method.
    reasons.remove("POST");
    // The handshake shares this name with the agents.
    reasons.insert(RejectionKind::SecondProcess.name().to_owned());
    reasons
}

fn server_rows(status: &str) -> Vec<String> {
    let reasons = reasons_in_literals();
    let mut errors = variants(item(status, "enum ApiError {"));
    errors.retain(|(name, _)| reasons.contains(*name));
    let mut all = rows(&errors, item(status, "fn code("), "Self");
    all.extend(OTHER_ROWS.lines().map(str::to_owned));
    let listed: BTreeSet<String> = all
        .iter()
        .filter_map(|row| row.split('`').nth(1))
        .map(str::to_owned)
        .collect();
    let differing: Vec<_> = listed.symmetric_difference(&reasons).collect();
    assert!(
        differing.is_empty(),
        "add or remove these in OTHER_ROWS: {differing:?}"
    );
    all
}

fn table(mut rows: Vec<String>) -> String {
    rows.sort();
    format!("{HEADER}\n{}", rows.join("\n"))
}

fn page() -> String {
    let (status, source) = (read(STATUS), read(REJECTIONS));
    let rejections = variants(item(&source, "enum Rejection {"));
    assert!(!rejections.is_empty(), "{REJECTIONS} has no variants");
    let rejected = table(rows(&rejections, item(&status, "fn code_of("), "Rejection"));
    let other = table(server_rows(&status));
    format!(
        "# Error reasons\n\n<!-- Generated by: {UPDATE} -->\n\n{INTRODUCTION}\n\n\
         ## Requests, servers and access\n\n{other}\n\n\
         ## Rejected commands\n\n\
         The state machine rejected the command, and nothing changed.\n\n{rejected}\n"
    )
}

#[test]
fn the_reference_lists_every_error_reason() {
    let page = page();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(in_repository(PAGE), &page).expect("a writable page");
    }
    assert!(read(PAGE) == page, "{PAGE} is stale; run `{UPDATE}`");
}
