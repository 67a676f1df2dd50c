//! Bounds the memory that buffered requests and replies take.

use std::{cell::Cell, rc::Rc};

use prometheus_client::metrics::gauge::Gauge;

/// A client may always hold this much, so that others' large messages never cost it a small one.
pub(super) const FREE_BYTES: usize = 32 << 10;
/// A message up to this size is never refused. A round has a limited number of them.
const SMALL_BYTES: usize = 256;
/// A client may hold this many messages of the largest size.
const MESSAGES_PER_CLIENT: usize = 4;

/// Why a message was not buffered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    /// It is larger than this many bytes.
    Size(usize),
    Full,
}

impl Limit {
    /// The error for a client. `what` names the message.
    pub(super) fn explain(self, what: &str) -> String {
        match self {
            Self::Size(bytes) => {
                format!("ERR the {what} exceeds the gateway's limit of {bytes} bytes")
            }
            Self::Full => format!("ERR the gateway's buffers are full, so it dropped the {what}"),
        }
    }
}

/// The memory of all clients.
#[derive(Debug)]
pub(crate) struct Budget {
    pub max_message: usize,
    pub limit: usize,
    /// What the clients hold beyond [`FREE_BYTES`] each.
    pub used: Gauge,
}

/// The memory of one client.
#[derive(Debug)]
struct Account {
    budget: Rc<Budget>,
    held: Cell<usize>,
}

/// A part of a client's memory, which is returned when dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    account: Rc<Account>,
    bytes: usize,
}

impl Lease {
    /// The first lease of a new client.
    pub(crate) fn new(budget: Rc<Budget>) -> Self {
        let held = Cell::new(0);
        let account = Rc::new(Account { budget, held });
        Self { account, bytes: 0 }
    }

    /// An empty lease of the same client.
    pub(crate) fn sibling(&self) -> Self {
        let account = self.account.clone();
        Self { account, bytes: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// What all of the client's leases hold.
    pub(super) fn held(&self) -> usize {
        self.account.held.get()
    }

    /// Whether all clients together hold half of the budget.
    pub(super) fn is_short(&self) -> bool {
        let budget = &self.account.budget;
        usize::try_from(budget.used.get()).is_ok_and(|used| used >= budget.limit / 2)
    }

    /// Holds `base` bytes and a message of `size`, if the limits allow that.
    pub(super) fn fit(&mut self, base: usize, size: usize) -> Result<(), Limit> {
        let max_message = self.account.budget.max_message;
        if size > max_message {
            return Err(Limit::Size(max_message));
        }
        if size > SMALL_BYTES {
            return self.grow_to(base + size);
        }
        self.set(base + size);
        Ok(())
    }

    /// Holds `bytes`, if the limits allow that.
    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), Limit> {
        let (budget, more) = (&self.account.budget, bytes.saturating_sub(self.bytes));
        let held = self.held() + more;
        if more > 0 && held > FREE_BYTES {
            let used = usize::try_from(budget.used.get()).unwrap_or(0);
            if held > MESSAGES_PER_CLIENT * budget.max_message || used + more > budget.limit {
                return Err(Limit::Full);
            }
        }
        self.set(bytes);
        Ok(())
    }

    /// Holds `bytes`, whatever the limits.
    pub(super) fn set(&mut self, bytes: usize) {
        let (before, after) = (self.held(), self.held() - self.bytes + bytes);
        self.account.held.set(after);
        self.bytes = bytes;
        if before.max(after) > FREE_BYTES {
            let excess = |held: usize| i64::try_from(held.saturating_sub(FREE_BYTES)).unwrap_or(0);
            (self.account.budget.used).inc_by(excess(after) - excess(before));
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_budget_refuses_only_large_messages_until_memory_is_returned() {
        let budget = Rc::new(Budget {
            max_message: 1 << 20,
            limit: 5 << 20,
            used: Gauge::default(),
        });
        let [mut one, mut two, mut three] = [(); 3].map(|()| Lease::new(budget.clone()));
        assert_eq!(one.fit(0, 2 << 20), Err(Limit::Size(1 << 20)));
        assert_eq!(one.fit(3 << 20, 1 << 20), Ok(()));
        assert_eq!(one.sibling().grow_to(1), Err(Limit::Full));
        assert_eq!(two.fit(0, 1 << 20), Ok(()));
        assert_eq!(three.fit(0, 1 << 20), Err(Limit::Full));
        assert_eq!(three.fit(0, FREE_BYTES), Ok(()));
        drop((one, two));
        assert_eq!(budget.used.get(), 0);
        assert_eq!(three.fit(0, 1 << 20), Ok(()));
    }
}
