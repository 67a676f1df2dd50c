//! A service makes its shutdown call, exits with its sidecar, and returns.

use super::driver::{Driver, RESPOND_WITHIN, SETTLE_WITHIN};
use super::wire::service_host;

impl Driver<'_> {
    /// The stopping service has a stream that ignores its signal. Unless the stop `is_cut_short`, it must lose nothing.
    pub(super) fn stop_and_return(&mut self, is_cut_short: bool) -> Result<(), String> {
        self.settle()?;
        let members = self.members();
        if members.len() < 2 {
            return Ok(());
        }
        let node = members[self.random.usize(..members.len())].clone();
        self.shared.with(|state| {
            state.open_streams = state.checker.slots_of(&node).take(1).collect();
        });
        self.settle()?;
        self.world.say(&format!("{node} makes its shutdown call"));
        self.shared.with(|state| {
            state.hooks.clear();
            (state.stopping, state.ended_sidecar) = (Some(node.clone()), None);
        });
        self.wait(RESPOND_WITHIN, "the shutdown call", |_, state| {
            state.stopped.is_some() || (is_cut_short && state.hooks.contains("release"))
        })?;
        match self.shared.with(|state| state.stopped.take()) {
            Some(Err(error)) => return Err(format!("NO-LOST-WRITE: {node} stopped, but {error}")),
            // The instance is not retired, so the checker excuses no loss.
            Some(Ok(())) => self.drew("planned stop"),
            None => {
                self.drew("stop cut short");
                self.shared.with(|state| state.retire(&node));
            }
        }
        self.shared.with(|state| state.open_streams.clear());
        let incarnation = self.shared.with(|state| {
            let mut nodes = state.status.iter().flat_map(|status| &status.nodes);
            let own = nodes.find(|own| own.node_id == node);
            own.map_or(0, |own| own.incarnation)
        });
        self.restart(&service_host(&node));
        self.restart(&node);
        // A sidecar that has to finish the drain first ends once more.
        for _ in 0..2 {
            self.shared.with(|state| state.status = None);
            self.wait(SETTLE_WITHIN, "the node to return", |_, state| {
                let mut nodes = state.status.iter().flat_map(|status| &status.nodes);
                state.ended_sidecar.as_ref() == Some(&node)
                    || nodes.any(|own| {
                        own.node_id == node && own.incarnation > incarnation && own.owned_ranges > 0
                    })
            })?;
            if self
                .shared
                .with(|state| state.ended_sidecar.take())
                .as_ref()
                != Some(&node)
            {
                return self.settle();
            }
            self.restart(&node);
        }
        Err(format!("LIVENESS: the sidecar of {node} keeps ending"))
    }

    fn restart(&mut self, host: &str) {
        self.world.crash(host);
        self.world.bounce(host);
    }
}
