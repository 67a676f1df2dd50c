//! The control stream to the leader, and adoption of the epochs that it delivers.

pub(crate) mod adopt;
mod ancestry;
pub(crate) mod hand_over;
pub(crate) mod inbox;
mod integrity;
pub(crate) mod load;
pub(crate) mod monitor;
mod orders;
pub(crate) mod outage;
mod problem;
pub(crate) mod revocations;
mod servers;
mod slot_load;
pub(crate) mod stream;
pub(crate) mod tasks;
mod tls;
pub(crate) mod views;
mod wire;
pub(crate) mod witness;
