//! The control stream to the leader, and adoption of the epochs that it delivers.

pub(crate) mod adopt;
pub(crate) mod hand_over;
mod integrity;
pub(crate) mod load;
pub(crate) mod monitor;
mod problem;
mod servers;
mod slot_load;
pub(crate) mod stream;
pub(crate) mod tasks;
mod tls;
pub(crate) mod views;
mod wire;
pub(crate) mod witness;
