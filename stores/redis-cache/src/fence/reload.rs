//! Decides whether a restarted server keeps the entries that it loaded from its file.
//!
//! The file `last-fence` in the agent's directory holds the token of the last fence written. The agent can crash
//! between writing a fence and recording it, so each fence also names the token that was on record then.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use annulus_agent::NodeView;
use annulus_util::write_atomically;
use tracing::warn;

use super::{Fields, State, TOKEN};
use crate::server::Inspection;

/// The fence's field for the token that was on record when it was written.
const PARENT: &str = "parent";

#[derive(Debug)]
pub(crate) struct Reload {
    pub is_enabled: bool,
    path: PathBuf,
    recorded: Option<String>,
}

impl Reload {
    pub(super) fn open(dir: &Path) -> Self {
        let path = dir.join("last-fence");
        Self {
            is_enabled: false,
            // A damaged token matches no fence, so it needs no checksum.
            recorded: fs::read_to_string(&path)
                .ok()
                .filter(|text| !text.is_empty()),
            path,
        }
    }

    /// Whether the agent kept the entries when it wrote its last fence, in this run or an earlier one.
    pub(crate) fn was_enabled(&self) -> bool {
        self.recorded.is_some()
    }

    /// The field that links the next fence to the record.
    pub(super) fn parent(&self) -> Option<(String, String)> {
        Some((PARENT.to_owned(), self.recorded.clone()?))
    }

    /// Records the fence that was just written, or else deletes the outdated record. An agent with a full disk
    /// must still adopt epochs.
    pub(super) fn record(&mut self, token: &str) {
        let had_record = self.recorded.take().is_some();
        if self.is_enabled {
            let temporary = self.path.with_extension("new");
            match write_atomically(&self.path, &temporary, |file| {
                file.write_all(token.as_bytes())
            }) {
                Ok(_) => self.recorded = Some(token.to_owned()),
                Err(error) => {
                    warn!(%error, "cannot record the fence, so a restart of Redis would empty it")
                }
            }
        }
        if had_record
            && self.recorded.is_none()
            && let Err(error) = fs::remove_file(&self.path)
            && error.kind() != io::ErrorKind::NotFound
        {
            warn!(%error, "cannot delete the record of an earlier fence");
        }
    }

    /// What remains valid of the fence `loaded`, whose fields are `stored`, on a server that has restarted. The
    /// error says why nothing does.
    pub(super) fn accept(
        &self,
        loaded: Option<&State>,
        stored: &Fields,
        server: &Inspection,
        view: &NodeView,
    ) -> Result<State, &'static str> {
        let mut state = loaded.ok_or("Redis restarted without its data")?.clone();
        let layout = view.lookup.as_ref().map(|lookup| &lookup.snapshot().layout);
        if !self.is_enabled && layout.is_some_and(|layout| layout.replication.rf > 1) {
            return Err("Redis restarted");
        }
        if !self.is_enabled {
            return Err("Redis restarted, and its agent runs without --keep-on-restart");
        }
        // After a backup, a primary's file names its replication ID, which a restart shows like a promotion.
        let is_own_file =
            server.has_replicated == Some(false) && server.former_replid == state.replid;
        if server.has_replicated == Some(true) || (server.former_replid.is_some() && !is_own_file) {
            return Err("Redis restarted or was replaced, and may have been a replica");
        }
        let mut tokens = [TOKEN, PARENT]
            .into_iter()
            .filter_map(|field| stored.get(field));
        if !tokens.any(|token| self.recorded.as_ref() == Some(token)) {
            return Err("Redis restarted from a file without its agent's last fence");
        }
        state.run.clone_from(&server.identity.run);
        state.reloads = state.reloads.wrapping_add(1);
        state.replid = Some(server.identity.replid.clone());
        // No other server can have taken a write of a slot that has been here alone ever since.
        let (own, epoch) = (view.own.as_slice(), state.epoch);
        let is_alone = |slot| view.sets(slot).old == own && view.sets(slot).new == own;
        state
            .slots
            .retain(|slot, _| slot.index() < view.slot_count() && is_alone(*slot));
        state
            .slots
            .retain(|slot, open| !open.shared && view.reign(*slot).0 <= epoch);
        Ok(state)
    }
}
