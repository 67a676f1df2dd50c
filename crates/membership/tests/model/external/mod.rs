//! External rings, with a store and movers that follow `docs/external/mover.md`.
//!
//! [`episode`] draws operations and faults at random. The other tests are scenarios on the same world, so the
//! [`invariants`] are checked after each of their entries too.

mod advice;
mod balance;
mod changes;
mod checks;
mod elections;
mod episode;
mod failures;
mod heirs;
mod invariants;
mod large_changes;
mod maintenance;
mod operator;
mod order;
mod refusals;
mod repairs;
mod reporter;
mod reports;
mod restored_stores;
mod suite;
mod upgrade;
mod zones;
