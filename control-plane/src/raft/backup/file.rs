//! The backup file.
//!
//! ```text
//!   annulus backup <feature level> <length of the JSON> <SHA-256 of the JSON>\n
//!   <JSON of `Backup`>
//! ```

use std::io::{BufRead, Read};

use annulus_proto::MAX_BACKUP_BYTES;
use annulus_ring::FeatureLevel;
use sha2::{Digest, Sha256};

use super::{Backup, BackupError};
use crate::raft::codec::{self, CodecError};

const MAGIC: &str = "annulus backup ";
const MAX_HEADER_BYTES: u64 = 256;

struct Header {
    level: FeatureLevel,
    length: u64,
    sha256: [u8; 32],
}

impl Header {
    fn parse(line: &[u8]) -> Result<Self, BackupError> {
        let Some(fields) = line.strip_prefix(MAGIC.as_bytes()) else {
            return Err(BackupError::NotABackup(match line {
                [] => "it is empty",
                [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] | [b'P', b'K', 3, 4, ..] => {
                    "it is compressed; decompress it first"
                }
                [0xef, 0xbb, 0xbf, ..] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
                    "it starts with a byte order mark; copy backups as binary files"
                }
                _ => "the header is missing",
            }));
        };
        if fields.contains(&b'\r') {
            let reason = "its line endings were converted; copy backups as binary files";
            return Err(BackupError::Damaged(reason.to_owned()));
        }
        let invalid = || BackupError::Damaged("the header is truncated or invalid".to_owned());
        let fields = str::from_utf8(fields).map_err(|_| invalid())?;
        // The level comes first, because a newer version may change the other fields.
        let (level, rest) = fields.split_once([' ', '\n']).ok_or_else(invalid)?;
        let level = FeatureLevel(level.parse().map_err(|_| invalid())?);
        level.supported().map_err(CodecError::from)?;
        let (length, hash) = rest
            .strip_suffix('\n')
            .and_then(|rest| rest.split_once(' '))
            .ok_or_else(invalid)?;
        Ok(Self {
            level,
            length: length.parse().map_err(|_| invalid())?,
            sha256: hex::FromHex::from_hex(hash).map_err(|_| invalid())?,
        })
    }
}

impl Backup {
    /// The bytes of the backup file.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec(self).expect("the state always serializes");
        let hash = hex::encode(Sha256::digest(&bytes));
        let level = self.state.feature_level;
        let header = format!("{MAGIC}{level} {} {hash}\n", bytes.len());
        bytes.splice(..0, header.into_bytes());
        bytes
    }

    /// Verifies and decodes the bytes of a backup file.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn decode(mut bytes: &[u8]) -> Result<Self, BackupError> {
        Self::read(&mut bytes)
    }

    /// Verifies and decodes a backup file. Other input is refused after its first bytes.
    ///
    /// # Errors
    /// The input is unreadable, not a backup, truncated, damaged or from a newer version.
    pub fn read(input: &mut dyn BufRead) -> Result<Self, BackupError> {
        let (mut line, mut body) = (Vec::new(), Vec::new());
        Read::take(&mut *input, MAX_HEADER_BYTES).read_until(b'\n', &mut line)?;
        let header = Header::parse(&line)?;
        let expected = header.length;
        if expected > MAX_BACKUP_BYTES {
            return Err(BackupError::Damaged(format!(
                "the header declares {expected} bytes, but a backup has at most {MAX_BACKUP_BYTES}"
            )));
        }
        let found = Read::take(&mut *input, expected).read_to_end(&mut body)? as u64;
        if found < expected {
            return Err(BackupError::Truncated { found, expected });
        }
        let damaged = |reason: &str| Err(BackupError::Damaged(reason.to_owned()));
        if Sha256::digest(&body)[..] != header.sha256 {
            return damaged("the content does not match its SHA-256 checksum");
        }
        if !input.fill_buf()?.is_empty() {
            return damaged("extra bytes follow the end of the backup");
        }
        let backup: Self = codec::from_json(&body)?;
        if backup.state.feature_level != header.level {
            return damaged("the header and the content have different feature levels");
        }
        Ok(backup)
    }
}
