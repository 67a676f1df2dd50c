//! Tables of forged commands. Each has a name and a function that builds the command for the current
//! state. `pick` selects among the candidates. To test a new rule, add a forgery that breaks only that
//! rule.

mod bad_input;
pub mod batches;
mod chains;
mod conversions;
mod copies;
mod handovers;
mod plans;
mod replans;
mod steps;
mod targets;

use annulus_membership::{Command, RingState};

use crate::suite::World;

pub type Forgery = (&'static str, fn(&World, usize) -> Option<Command>);

pub fn all() -> impl Iterator<Item = &'static Forgery> {
    [
        steps::FORGERIES,
        targets::FORGERIES,
        handovers::FORGERIES,
        copies::FORGERIES,
        plans::FORGERIES,
        conversions::FORGERIES,
        replans::FORGERIES,
        bad_input::FORGERIES,
        chains::FORGERIES,
        batches::FORGERIES,
    ]
    .into_iter()
    .flatten()
}

/// The forged commands that apply to few states.
pub fn rare() -> impl Iterator<Item = &'static Forgery> {
    [
        targets::FORGERIES,
        // Listed twice to be drawn more often, because few rings have a zone spread that a target can
        // break.
        targets::FORGERIES,
        handovers::FORGERIES,
        copies::FORGERIES,
        // Listed twice to be drawn more often, because the grace period, in which deletion must be
        // rejected, is short.
        copies::FORGERIES,
        replans::FORGERIES,
        conversions::FORGERIES,
        chains::FORGERIES,
        batches::FORGERIES,
    ]
    .into_iter()
    .flatten()
}

/// The element of `all` at index `pick`, modulo the length.
fn pick_of<T>(all: impl IntoIterator<Item = T>, pick: usize) -> Option<T> {
    let mut all: Vec<T> = all.into_iter().collect();
    (!all.is_empty()).then(|| all.swap_remove(pick % all.len()))
}

fn founded(world: &World) -> Option<&RingState> {
    world.ring_state().filter(|ring| ring.founded)
}
