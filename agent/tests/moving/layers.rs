//! The folders of `src` are layers: each imports only those before it in [`LAYERS`].

use std::{fs, path::Path};

const LAYERS: [&str; 9] = [
    "types", "store", "identity", "guard", "context", "peer", "transfer", "control", "cache",
];

/// The first segment of every path that follows `root`, including each entry of a `{..}` group.
fn imports<'a>(code: &'a str, root: &str) -> Vec<&'a str> {
    let mut paths = Vec::new();
    for rest in code.split(root).skip(1) {
        paths.push(rest);
        let mut depth = 0;
        for (at, c) in rest.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (..=0, _) => break,
                (1, '{' | ',') => paths.push(rest[at + 1..].trim_start()),
                _ => {}
            }
        }
    }
    let ends = |c: char| !c.is_alphanumeric() && !"_*".contains(c);
    let names = paths.iter().filter_map(|path| path.split(ends).next());
    names.filter(|name| !name.is_empty()).collect()
}

/// Checks a file or folder that is `depth` levels below `src`.
fn check(path: &Path, depth: usize, allowed: &[&str]) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            check(&entry.unwrap().path(), depth + 1, allowed);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let text = fs::read_to_string(path).unwrap();
        let lines = text.lines().filter(|line| !line.trim().starts_with("//"));
        let code = lines.collect::<Vec<_>>().join("\n");
        // Inside an inline test module, `super` is the file itself.
        let outer = code.split("mod tests {").next().unwrap();
        let root = "super::".repeat(depth - usize::from(path.ends_with("mod.rs")));
        for name in [imports(&code, "crate::"), imports(outer, &root)].concat() {
            assert!(
                allowed.contains(&name),
                "{path:?} imports crate::{name}, expected one of {allowed:?}"
            );
        }
    }
}

#[test]
fn modules_import_only_from_lower_layers() {
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src")).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            let layer = LAYERS.iter().position(|layer| path.ends_with(layer));
            let layer = layer.unwrap_or_else(|| panic!("add {path:?} to LAYERS"));
            check(&path, 1, &LAYERS[..=layer]);
        }
    }
}

#[test]
fn the_import_scanner_finds_grouped_imports_and_inline_paths() {
    let code = "use crate::{a::{b, c},\n d,\n}; fn f(_: crate::E, _: u8) {}";
    assert_eq!(imports(code, "crate::"), ["a", "d", "E"]);
}
