//! `docs/reliability.md`: its figures are written by the tools that made them, never typed.
//!
//! ```text
//!   <!-- begin NAME -->      what stands between the two is made anew
//!   <!-- end NAME -->
//! ```

use std::{fs, path::PathBuf};

use anyhow::{Context, Result, ensure};

fn path() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../docs/reliability.md")
}

/// Puts `text` into the section `name` of the page.
pub fn write(name: &str, text: &str) -> Result<()> {
    let path = path();
    let page = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    let page = replaced(&page, name, text)?;
    fs::write(&path, page).with_context(|| format!("write {}", path.display()))?;
    eprintln!("-- {}: {name} written anew", path.display());
    Ok(())
}

fn replaced(page: &str, name: &str, text: &str) -> Result<String> {
    let (begin, end) = (
        format!("<!-- begin {name} -->\n"),
        format!("<!-- end {name} -->"),
    );
    let parts = page.split_once(&begin).and_then(|(before, rest)| {
        let (_, after) = rest.split_once(&end)?;
        Some((before, after))
    });
    ensure!(parts.is_some(), "no section {name:?} in the page");
    let (before, after) = parts.unwrap_or_default();
    Ok(format!("{before}{begin}{}\n{end}{after}", text.trim_end()))
}

/// What the model has found: the words above each scenario that is kept.
pub fn found() -> Result<String> {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../crates/membership/tests/model/found");
    let mut files: Vec<PathBuf> = fs::read_dir(&folder)?
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<_>>()?;
    files.sort();
    let mut text = String::new();
    for file in files {
        let scenario = fs::read_to_string(&file)?;
        let words: Vec<&str> = scenario
            .lines()
            .map_while(|line| line.strip_prefix("# "))
            .collect();
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        text.push_str(&format!("- `{name}`. {}\n", words.join(" ")));
    }
    Ok(text)
}

/// Lines as a block of code.
pub fn block(lines: &str) -> String {
    format!("```text\n{}\n```", lines.trim_matches('\n'))
}

#[cfg(test)]
mod tests {
    use super::replaced;

    #[test]
    fn a_section_is_made_anew_and_the_rest_stays() {
        let page = "a\n<!-- begin x -->\nold\n<!-- end x -->\nb\n";
        let made = replaced(page, "x", "new\n").expect("it has the section");
        assert_eq!(made, "a\n<!-- begin x -->\nnew\n<!-- end x -->\nb\n");
        assert!(replaced(page, "y", "new").is_err());
    }
}
