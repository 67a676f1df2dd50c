//! The conformance suite passes a correct storage, and names the rule that a flawed one breaks.

use std::ops::ControlFlow;

use annulus_shard::{
    BoxError, Bytes, Change, Slot, Storage, Visitor,
    conformance::{check, check_keys},
};

use crate::memory::Memory;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    None,
    NarrowSlots,
    ExclusiveStart,
    IgnoresBreak,
    LimitedScan,
    KeepsDeletedRows,
    TruncatesRecords,
    ForgetsAtRestart,
    /// Only in the table of the service's own keys.
    KeepsDeletedAccounts,
}

struct Flawed(Memory, Flaw);

impl Flawed {
    fn slot(&self, slot: Slot) -> Slot {
        if self.1 == Flaw::NarrowSlots {
            Slot(slot.0 % 65_536)
        } else {
            slot
        }
    }
}

impl Storage for Flawed {
    fn scan(&self, slot: Slot, from: &[u8], visit: &mut Visitor<'_>) -> Result<(), BoxError> {
        let mut rows = 0;
        self.0.scan(self.slot(slot), from, &mut |key, value| {
            rows += 1;
            match self.1 {
                Flaw::ExclusiveStart if key == from && !from.is_empty() => {
                    ControlFlow::Continue(())
                }
                Flaw::LimitedScan if rows > 1_000 => ControlFlow::Break(()),
                Flaw::IgnoresBreak => {
                    let _ = visit(key, value);
                    ControlFlow::Continue(())
                }
                _ => visit(key, value),
            }
        })
    }

    fn apply(&self, slot: Slot, changes: &[Change]) -> Result<(), BoxError> {
        let mut changes = changes.to_vec();
        changes.retain(|(_, value)| value.is_some() || self.1 != Flaw::KeepsDeletedRows);
        changes.retain(|(key, value)| {
            value.is_some() || self.1 != Flaw::KeepsDeletedAccounts || !key.ends_with(b"account")
        });
        self.0.apply(self.slot(slot), &changes)
    }

    fn load_records(&self) -> Result<Option<Bytes>, BoxError> {
        self.0.load_records()
    }

    fn save_records(&self, records: &[u8]) -> Result<(), BoxError> {
        let limit = if self.1 == Flaw::TruncatesRecords {
            65_535
        } else {
            usize::MAX
        };
        self.0.save_records(&records[..records.len().min(limit)])
    }
}

#[test]
fn each_flaw_breaks_its_rule() {
    for (flaw, expected) in [
        (Flaw::None, None),
        (
            Flaw::NarrowSlots,
            Some("a scan returns its slot's rows in byte order"),
        ),
        (
            Flaw::LimitedScan,
            Some("a scan returns its slot's rows in byte order"),
        ),
        (
            Flaw::ExclusiveStart,
            Some("a scan begins at its key, and stops when asked"),
        ),
        (
            Flaw::IgnoresBreak,
            Some("a scan begins at its key, and stops when asked"),
        ),
        (
            Flaw::KeepsDeletedRows,
            Some("a batch replaces and deletes rows"),
        ),
        (
            Flaw::TruncatesRecords,
            Some("records are replaced whole, and are not rows"),
        ),
        (
            Flaw::ForgetsAtRestart,
            Some("rows and records survive a restart"),
        ),
    ] {
        let disk = Memory::default();
        let open = || match flaw {
            Flaw::ForgetsAtRestart => Ok(Flawed(Memory::default(), flaw)),
            _ => Ok(Flawed(disk.reopen(), flaw)),
        };
        let violation = check(open, |number| number.to_string().into()).err();
        assert_eq!(
            violation.map(|violation| violation.rule),
            expected,
            "{flaw:?}"
        );
    }
}

#[test]
fn the_users_keys_find_a_flaw_in_their_own_table() {
    let run = |flaw, tenants| {
        let disk = Memory::default();
        let keys = (0..tenants).map(|tenant| format!("{{{tenant}}}account"));
        let value = |key: &[u8], number: u64| {
            assert!(key.ends_with(b"account"));
            number.to_string().into()
        };
        let checked = check_keys(|| Ok(Flawed(disk.reopen(), flaw)), keys, value);
        checked.err().map(|violation| violation.rule)
    };
    assert_eq!(run(Flaw::None, 10), None);
    let short = run(Flaw::LimitedScan, 1_100);
    assert_eq!(short, Some("a scan returns its slot's rows in byte order"));
    assert_eq!(run(Flaw::None, 9), Some("the check gets enough keys"));
    let broken = run(Flaw::KeepsDeletedAccounts, 10);
    assert_eq!(broken, Some("a batch replaces and deletes rows"));
}
