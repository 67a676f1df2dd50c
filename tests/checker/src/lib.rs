//! Checks a history of observations against the invariants, and has the clients that record one. The process
//! tests and the simulation share it.

pub mod admin;
pub mod judge;
pub mod layout;
pub mod prober;
pub mod serial;
pub mod slots;
