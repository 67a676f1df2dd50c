//! Ends a scan whose result is no longer needed.
//!
//! A store call outlives a canceled caller. The scan of a large slot would go on for a minute, and a
//! conversion would wait for it while the ring is stopped.

use tokio_util::sync::{CancellationToken, DropGuard};

use crate::store::StoreError;

#[derive(Clone, Debug)]
pub(crate) struct Interrupt(CancellationToken);

impl Interrupt {
    /// Interrupts when `token` is canceled.
    pub(crate) fn by(token: &CancellationToken) -> Self {
        Self(token.clone())
    }

    /// Interrupts when the returned guard is dropped, or `token` is canceled.
    pub(crate) fn on_drop(token: &CancellationToken) -> (Self, DropGuard) {
        let token = token.child_token();
        (Self(token.clone()), token.drop_guard())
    }

    /// Makes `items` fail once interrupted, because a scan that merely ended would look complete.
    pub(crate) fn scan<T: 'static>(
        &self,
        items: impl Iterator<Item = Result<T, StoreError>> + Send + 'static,
    ) -> Box<dyn Iterator<Item = Result<T, StoreError>> + Send> {
        let token = self.0.clone();
        Box::new(items.map(move |item| match token.is_cancelled() {
            true => Err(StoreError::Backend {
                doing: "scan a replica",
                source: "the request was canceled".into(),
            }),
            false => item,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_fails_as_soon_as_its_caller_is_gone() {
        let (interrupt, caller) = Interrupt::on_drop(&CancellationToken::new());
        let mut scan = interrupt.scan((0..10_u32).map(Ok));
        assert!(matches!(scan.next(), Some(Ok(0))));
        drop(caller);
        assert!(matches!(scan.next(), Some(Err(_))));
    }
}
