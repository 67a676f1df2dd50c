//! What users read matches the binary: hints, documented commands, links and the CLI reference.

use std::{
    fmt::Write,
    fs,
    path::{Path, PathBuf},
};

use clap::{Command, error::ErrorKind};
use regex::Regex;

pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the workspace")
}

/// The project's files with this suffix at any depth, by relative path, with their text.
fn files(suffix: &str) -> Vec<(PathBuf, String)> {
    let (mut found, mut dirs) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(root().join(&dir))
            .expect("a directory")
            .flatten()
        {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.ends_with(suffix) {
                found.push((
                    dir.join(name),
                    fs::read_to_string(entry.path()).expect("a text file"),
                ));
            } else if entry.path().is_dir()
                && ![".", "target", "node_modules"]
                    .iter()
                    .any(|skip| name.starts_with(skip))
            {
                dirs.push(dir.join(name));
            }
        }
    }
    found
}

pub fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("a valid pattern")
}

/// The contents of a page's `sh` blocks.
pub fn shell_blocks(page: &str) -> String {
    regex(r"(?s)```sh\n(.*?)```")
        .captures_iter(page)
        .map(|block| block[1].to_owned())
        .collect()
}

/// Makes every argument accept any value, so that lines with placeholders parse.
fn lenient(command: Command) -> Command {
    command
        .mut_args(|arg| {
            if arg.get_action().takes_values() {
                arg.value_parser(clap::value_parser!(String))
            } else {
                arg
            }
        })
        .mut_subcommands(lenient)
}

pub fn assert_all_parse(lines: &[(PathBuf, String)]) {
    assert!(lines.len() > 30, "only {} commands were found", lines.len());
    let placeholder = regex(r#"\{[^}]*\}|\b[A-Z][A-Z_]*\b|\$\w+|"[^"]*"|'[^']*'"#);
    let mut errors = Vec::new();
    for (file, line) in lines {
        let mut command = annulus_cli::command();
        if placeholder.is_match(line) {
            command = lenient(command);
        }
        if let Err(error) =
            command.try_get_matches_from(placeholder.replace_all(line, "x").split_whitespace())
            && ![ErrorKind::DisplayHelp, ErrorKind::DisplayVersion].contains(&error.kind())
        {
            errors.push(format!("{}: `{line}`: {:?}", file.display(), error.kind()));
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn every_command_that_a_message_suggests_parses() {
    // Ignore comments, unit tests, line continuations inside strings, and the optional `--endpoints`
    // suffix.
    let ignored = regex(r"(?m)^\s*//.*|(?s:#\[cfg\(test\)\]\nmod tests \{.*)|\\\n\s*|\{with\}");
    let hint = regex("`(annulus [^`]*)`");
    let mut hints = Vec::new();
    for (file, text) in files(".rs") {
        if !file
            .iter()
            .any(|part| part == "tests" || part == "tests.rs")
        {
            // One hint fills in `zone` or `weight` at run time. Both take the same arguments, so check one.
            let code = ignored
                .replace_all(&text, "")
                .replace("node {what}", "node zone");
            hints.extend(
                hint.captures_iter(&code)
                    .map(|found| (file.clone(), found[1].to_owned())),
            );
        }
    }
    assert_all_parse(&hints);
}

#[test]
fn every_command_in_the_docs_and_the_help_parses() {
    let line = regex(r"(?m)^ *(annulus [^#|&;<>\n]*)");
    let mut pages: Vec<_> = files(".md")
        .into_iter()
        .map(|(file, text)| (file, shell_blocks(&text)))
        .collect();
    pages.push(("--help".into(), cli_reference()));
    let mut commands = Vec::new();
    for (file, text) in pages {
        let text = text.replace("\\\n", " ").replace("2>", ">");
        commands.extend(
            line.captures_iter(&text)
                .map(|found| (file.clone(), found[1].to_owned())),
        );
    }
    assert_all_parse(&commands);
}

#[test]
fn links_and_references_to_the_docs_resolve() {
    let (link, reference) = (regex(r"\]\(([^):#]+)[#)]"), regex(r"\bdocs/[\w/-]+\.md"));
    let mut targets = Vec::new();
    for (file, text) in files(".md") {
        targets.extend(
            link.captures_iter(&text)
                .map(|found| (file.with_file_name(&found[1]), file.clone())),
        );
    }
    for (file, text) in files(".rs") {
        targets.extend(
            reference
                .find_iter(&text)
                .map(|found| (found.as_str().into(), file.clone())),
        );
    }
    assert!(!targets.is_empty());
    targets.retain(|(target, _)| !root().join(target).exists());
    assert!(
        targets.is_empty(),
        "missing, and where it is cited: {targets:#?}"
    );
}

fn cli_reference() -> String {
    fn add(page: &mut String, name: &str, command: &Command) {
        // clap has not yet copied the global flags to subcommands, so the page lists them only once.
        let help = command
            .clone()
            .bin_name(name)
            .term_width(110)
            .mut_args(|arg| arg.hide_env_values(true))
            .render_help()
            .to_string();
        let lines: Vec<&str> = help.trim().lines().map(str::trim_end).collect();
        write!(page, "\n## {name}\n\n```text\n{}\n```\n", lines.join("\n")).expect("a string");
        for sub in command
            .get_subcommands()
            .filter(|sub| !sub.is_hide_set() && sub.get_name() != "help")
        {
            add(page, &format!("{name} {}", sub.get_name()), sub);
        }
    }
    let mut page =
        "# CLI reference\n\nGenerated from the binary's help by `cargo x golden`.\n".to_owned();
    add(&mut page, "annulus", &annulus_cli::command());
    page
}

#[test]
fn the_cli_reference_is_current() {
    let path = root().join("docs/reference/cli.md");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(&path, cli_reference()).expect("a writable page");
    }
    assert!(
        fs::read_to_string(path).expect("the page") == cli_reference(),
        "run `cargo x golden`"
    );
}

#[test]
fn no_crate_has_a_feature_that_injects_bugs() {
    let manifests = files("Cargo.toml");
    let lock = fs::read_to_string(root().join("Cargo.lock")).expect("the lock file");
    for name in lock
        .lines()
        .filter(|line| line.starts_with("name = \"annulus-"))
    {
        let manifest = manifests.iter().find(|(_, text)| text.contains(name));
        let (file, text) = manifest.unwrap_or_else(|| panic!("no manifest has {name}"));
        assert!(
            !text.contains("bait"),
            "{}: add a patch to tests/mutants instead",
            file.display()
        );
    }
}
