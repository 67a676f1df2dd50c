//! What clients have learned, and whether an answer contradicts it.

const MAX_KEYS: usize = 2;
const MAX_WRITES: usize = 3;

/// Writes are numbered from 1, in the order in which they were sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Observed {
    pub writes: u8,
    /// For each key, the last write that was acknowledged or read.
    latest: [u8; MAX_KEYS],
    /// For each key, one bit for each write that deletes it.
    deletes: [u8; MAX_KEYS],
    /// For each write, one bit for each write that it may follow. Bit 0 stands for none.
    follows: [u8; MAX_WRITES + 1],
}

impl Observed {
    /// Returns the new write's number. A write with a `base` may follow only that one and its predecessors, as a
    /// transaction does. Without one, it may follow any earlier write.
    pub fn send(&mut self, key: u8, is_delete: bool, base: Option<u8>) -> u8 {
        self.writes += 1;
        let earlier = (1 << self.writes) - 1;
        self.follows[usize::from(self.writes)] =
            base.map_or(earlier, |base| self.follows[usize::from(base)] | 1 << base);
        self.deletes[usize::from(key)] |= u8::from(is_delete) << self.writes;
        self.writes
    }

    /// Notes an acknowledgement, or the answer of a read that began earlier.
    pub fn learn(&mut self, key: u8, write: u8) {
        let latest = &mut self.latest[usize::from(key)];
        *latest = write.max(*latest);
    }

    /// Notes the answer of a read that begins now. `value` is `None` without a record, and 0 for a tombstone.
    pub fn read(&mut self, key: u8, value: Option<u8>) -> Result<(), &'static str> {
        let latest = self.latest[usize::from(key)];
        let is_delete = |write: &u8| self.deletes[usize::from(key)] >> write & 1 == 1;
        let write = match value {
            None if latest == 0 => Some(0),
            None | Some(0) => (latest..=self.writes).find(is_delete),
            Some(write) => {
                let follows = self.follows[usize::from(write)] >> latest & 1 == 1;
                (write == latest || follows).then_some(write)
            }
        };
        match write {
            Some(write) => self.learn(key, write),
            None if is_delete(&latest) => return Err("a deleted key has returned"),
            None => return Err("a write that was acknowledged or read is undone"),
        }
        Ok(())
    }
}
