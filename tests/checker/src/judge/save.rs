//! Asserts that a history passes the checker, and saves it for later inspection.

use std::{
    env, fs,
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use super::{History, Verdict, judge};

/// The environment variable that names a folder for all histories. Without it, only failing ones are
/// saved.
const FOLDER: &str = "ANNULUS_HISTORIES";

/// Checks a history and saves it to a file if it fails. `what` distinguishes the file from other
/// histories of the same test.
///
/// # Panics
/// If the history violates an invariant or is too complex to check. The message has the command that
/// repeats the check.
pub fn assert_valid(what: &str, history: &History) -> Verdict {
    let verdict = judge(history);
    let folder = env::var_os(FOLDER);
    if verdict.is_good() && folder.is_none() {
        return verdict;
    }
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let next = NEXT.fetch_add(1, Ordering::Relaxed);
    let test = thread::current().name().unwrap_or("test").to_owned();
    let folder = folder.map_or_else(|| env::temp_dir().join("annulus-histories"), PathBuf::from);
    let name = format!(
        "{}-{what}-{}-{next}.jsonl",
        test.replace("::", "-"),
        std::process::id()
    );
    let path = folder.join(name);
    let mut history = history.clone();
    if history.about.is_empty() {
        history.about = format!("{test}, {what}");
    }
    let kept = fs::create_dir_all(&folder).and_then(|()| history.save(&path));
    let again = match kept {
        Ok(()) => format!("cargo x judge {}", path.display()),
        Err(error) => format!(
            "the history could not be kept in {}: {error}",
            path.display()
        ),
    };
    assert!(verdict.is_good(), "{verdict}{again}");
    verdict
}
