//! How far this process is in its start, and whether it is about to stop.

use parking_lot::{Mutex, MutexGuard};

#[derive(Debug)]
pub(crate) struct Restart(Mutex<State>);

#[derive(Clone, Copy, Debug)]
pub(crate) struct State {
    /// The node has had replicas before, and the leader has not yet found it caught up.
    pub is_returning: bool,
    /// No other process can have used this directory as a member: this one created it, found that it was not
    /// a member, and has kept its first control stream. A process with a copy would have ended that stream.
    pub is_sole_user: bool,
    /// The replicas that have not fetched their owner's tail since the start; 1 until they are counted.
    pub catching_up: u32,
    /// Set once the process is about to stop: how long it expects to be away, in ms.
    pub away_ms: Option<u64>,
    /// The mark of this directory that the leader held when the control stream opened.
    pub leaders_mark: u64,
    /// The mark for heartbeats. It is 0 until `leaders_mark` has been checked, which it would overwrite.
    pub mark_for_leader: u64,
}

impl Restart {
    pub(crate) fn new(had_data: bool, is_new: bool) -> Self {
        Self(Mutex::new(State {
            is_returning: had_data,
            is_sole_user: is_new,
            catching_up: u32::from(had_data),
            away_ms: None,
            leaders_mark: 0,
            mark_for_leader: 0,
        }))
    }

    pub(crate) fn get(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}
