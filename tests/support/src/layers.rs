//! Checks that the folders of a crate's source are layers.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Asserts that each folder of `src` is in `layers`, and imports only from those before it. Re-exports of the
/// crate root count as a violation, since they would hide the folder.
///
/// # Panics
/// On a violation, or if the source cannot be read.
pub fn assert_layered(src: impl AsRef<Path>, layers: &[&str]) {
    for path in entries(src.as_ref()).filter(|path| path.is_dir()) {
        let layer = layers.iter().position(|layer| path.ends_with(layer));
        let layer = layer.unwrap_or_else(|| panic!("add {path:?} to the layers"));
        check(&path, 1, &layers[..=layer]);
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(dir).expect("a source folder");
    entries.map(|entry| entry.expect("a source file").path())
}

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
        for entry in entries(path) {
            check(&entry, depth + 1, allowed);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let text = fs::read_to_string(path).expect("a source file");
        let lines = text.lines().filter(|line| !line.trim().starts_with("//"));
        let code = lines.collect::<Vec<_>>().join("\n");
        // Inside an inline test module, `super` is the file itself.
        let outer = code.split("mod tests {").next().unwrap_or_default();
        let root = "super::".repeat(depth - usize::from(path.ends_with("mod.rs")));
        for name in [imports(&code, "crate::"), imports(outer, &root)].concat() {
            assert!(
                allowed.contains(&name),
                "{path:?} imports crate::{name}, expected one of {allowed:?}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_import_scanner_finds_grouped_imports_and_inline_paths() {
        let code = "use crate::{a::{b, c},\n d,\n}; fn f(_: crate::E, _: u8) {}";
        assert_eq!(imports(code, "crate::"), ["a", "d", "E"]);
    }
}
