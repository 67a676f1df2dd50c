//! The passwords that clients may give, and the reloading of their file.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    rc::Rc,
    time::Duration,
};

use sha2::{Digest as _, Sha256};
use tokio::{task::spawn_blocking, time::sleep};
use tracing::{info, warn};

use super::front::Shared;

const MAX_FILE_BYTES: usize = 64 << 10;
const RELOAD_INTERVAL: Duration = Duration::from_millis(500);

/// One or more passwords, of which a client must give one.
#[derive(Clone, PartialEq, Eq)]
pub struct Passwords {
    digests: Vec<[u8; 32]>,
    /// The file to reload.
    file: Option<PathBuf>,
}

impl fmt::Debug for Passwords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Passwords").finish_non_exhaustive()
    }
}

impl Passwords {
    pub(super) fn of(passwords: &[&str]) -> Self {
        let digests = passwords
            .iter()
            .map(|password| Sha256::digest(password).into());
        Self {
            digests: digests.collect(),
            file: None,
        }
    }

    /// Takes a password from each line that is not blank. Spaces are part of a password. A line that starts
    /// with `\#` stands for a password that starts with `#`.
    ///
    /// # Errors
    /// The text is not UTF-8, or has no password, a control character or a comment. Errors never quote it.
    pub fn parse(text: &[u8]) -> io::Result<Self> {
        let text = std::str::from_utf8(text).map_err(|_| io::Error::other("it is not UTF-8"))?;
        let text = text.trim_end_matches(['\r', '\n']);
        // A single line is a password whatever it looks like, as in 0.3.0.
        let is_list = text.contains('\n');
        let mut passwords = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            // Concatenated files can each bring a byte order mark.
            let line = line.trim_start_matches('\u{feff}');
            let invalid = |why: &str| Err(io::Error::other(format!("line {number} {why}")));
            match line.split_whitespace().next() {
                None if is_list || line.is_empty() => {}
                // A password that was commented out must not become a valid one.
                Some(word) if is_list && word.starts_with('#') => {
                    return invalid(
                        "is a comment, which is not supported; write a password's leading # as \\#",
                    );
                }
                _ if line.contains(char::is_control) => return invalid("has a control character"),
                _ if line.starts_with("\\#") => passwords.push(&line[1..]),
                _ => passwords.push(line),
            }
        }
        match passwords.is_empty() {
            true => Err(io::Error::other("it is empty")),
            false => Ok(Self::of(&passwords)),
        }
    }

    /// Reads a file for [`Self::parse`]. A gateway follows its changes, unless it is a pipe or a device.
    ///
    /// # Errors
    /// The file is unreadable, invalid or above 64 KiB.
    pub fn from_file(path: &Path) -> io::Result<Self> {
        let file = path.metadata()?.is_file().then(|| path.to_owned());
        let text = annulus_util::read_file_limited(path, MAX_FILE_BYTES)?;
        Ok(Self {
            file,
            ..Self::parse(&text)?
        })
    }

    /// Compares every byte of every digest, so the time does not depend on what matches.
    pub(super) fn accepts(&self, password: &[u8]) -> bool {
        let given = Sha256::digest(password);
        self.digests.iter().fold(false, |found, digest| {
            let pairs = digest.iter().zip(given.iter());
            found | (pairs.fold(0, |bits, (a, b)| bits | (a ^ b)) == 0)
        })
    }
}

/// Follows the password file, if there is one. An unusable file leaves the previous passwords in force.
pub(super) async fn reload(shared: Rc<Shared>) {
    let Some(current) = &shared.passwords else {
        return;
    };
    let (metrics, initial) = (&shared.context.metrics, current.borrow().clone());
    metrics.passwords.set(initial.digests.len() as i64);
    let Some(path) = initial.file.clone() else {
        return;
    };
    let (mut previous, mut applied) = (Ok(initial.clone()), Ok(initial));
    loop {
        sleep(RELOAD_INTERVAL).await;
        let path = path.clone();
        let read =
            spawn_blocking(move || Passwords::from_file(&path).map_err(|error| error.to_string()));
        let Ok(read) = read.await else { return };
        // Two reads must agree, because a half-written file could hold the start of a password.
        if std::mem::replace(&mut previous, read) != previous || previous == applied {
            continue;
        }
        applied.clone_from(&previous);
        match &applied {
            Ok(passwords) => {
                let count = passwords.digests.len();
                current.borrow_mut().clone_from(passwords);
                metrics.passwords.set(count as i64);
                info!(count, "reloaded the passwords");
            }
            Err(error) => {
                warn!(%error, "cannot reload the password file; keeping the previous passwords")
            }
        }
        metrics.password_reload_failed.set(applied.is_err().into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_a_password_and_a_single_line_keeps_its_released_meaning() {
        for (text, expected) in [
            ("\u{feff} a b \r\n\n", &[" a b "][..]),
            ("a\r", &["a"]),
            ("# a\n", &["# a"]),
            (" \n", &[" "]),
            ("\nold\r\n \t\n\u{feff}\\#new", &["old", "#new"]),
        ] {
            let passwords = Passwords::parse(text.as_bytes()).expect(text);
            assert_eq!(passwords, Passwords::of(expected), "{text:?}");
            assert!(
                expected
                    .iter()
                    .all(|password| passwords.accepts(password.as_bytes()))
            );
            assert!(!passwords.accepts(b"") && !passwords.accepts(text.as_bytes()));
        }
    }

    #[test]
    fn invalid_text_is_refused_without_being_quoted() {
        for (text, error) in [
            (&b""[..], "it is empty"),
            (b" \n \n", "it is empty"),
            (b"\xff\xfea\0", "it is not UTF-8"),
            (b"a\nb\tc", "line 2 has a control character"),
            (b"# old\na", "line 1 is a comment, which is not supported"),
            (b"a\n#old", "line 2 is a comment, which is not supported"),
        ] {
            let found = Passwords::parse(text).expect_err(error).to_string();
            assert_eq!(found.split(';').next(), Some(error));
        }
    }
}
