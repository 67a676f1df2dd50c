//! Load figures of a store whose clients bypass the guard.

/// What a store measures itself. `None` means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// Stored keys.
    pub keys: Option<u64>,
    /// Their size, including values.
    pub bytes: Option<u64>,
    /// A running total of requests. A decrease is treated as a restart.
    pub requests: Option<u64>,
    /// The bytes that a copy can add before the store drops or evicts keys. A change that needs more gets a warning.
    pub memory_room_bytes: Option<u64>,
    /// On a member of a cache: the keys that the ring did not write and does not serve, and that receiving their slots
    /// would delete. A change then needs the operator's consent.
    pub unserved_keys: u64,
}

impl Usage {
    /// Sets the fields of the same names.
    #[must_use]
    pub fn new(keys: Option<u64>, bytes: Option<u64>, requests: Option<u64>) -> Self {
        Self {
            keys,
            bytes,
            requests,
            memory_room_bytes: None,
            unserved_keys: 0,
        }
    }
}
