//! The table that lookups use, with a one-load check of whether a cached copy is current.
//!
//! `arc_swap::Cache` makes the same check, but in one function with its reload, which is too large
//! for the compiler to inline into a lookup loop.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use annulus_ring::Lookup;
use arc_swap::{ArcSwapOption, Guard};

/// Aligned, so that cloning a client does not write to the cache line that lookups read.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct Published {
    table: ArcSwapOption<Lookup>,
    /// The address of `table`; zero while there is none or it is being replaced.
    address: AtomicUsize,
}

impl Published {
    /// Replaces the table. The caller must serialize stores.
    pub(crate) fn store(&self, table: Option<Arc<Lookup>>) {
        let address = table.as_ref().map_or(0, |table| Arc::as_ptr(table).addr());
        // Cleared first, so that a thread that has loaded the new table never accepts the old one.
        self.address.store(0, Ordering::SeqCst);
        self.table.store(table);
        self.address.store(address, Ordering::SeqCst);
    }

    /// Whether `table` is still the published one. Comparing addresses is safe, because the caller's
    /// reference keeps another table from reusing the address.
    #[inline(always)]
    pub(crate) fn is_current(&self, table: &Arc<Lookup>) -> bool {
        self.address.load(Ordering::Relaxed) == Arc::as_ptr(table).addr()
    }

    #[inline(always)]
    pub(crate) fn load(&self) -> Guard<Option<Arc<Lookup>>> {
        self.table.load()
    }

    pub(crate) fn load_full(&self) -> Option<Arc<Lookup>> {
        self.table.load_full()
    }
}

/// One thread's reference to the table that it used last.
#[derive(Clone)]
pub(crate) struct Cached {
    published: Arc<Published>,
    table: Option<Arc<Lookup>>,
}

impl Cached {
    pub(crate) fn new(published: Arc<Published>) -> Self {
        let table = published.load_full();
        Self { published, table }
    }

    /// The current table.
    #[inline(always)]
    pub(crate) fn load(&mut self) -> Option<&Lookup> {
        if !matches!(&self.table, Some(table) if self.published.is_current(table)) {
            self.reload();
        }
        self.table.as_deref()
    }

    #[cold]
    #[inline(never)]
    fn reload(&mut self) {
        self.table = self.published.load_full();
    }
}
