//! Crashes and outages of the control plane.

mod crash_durability;
mod foreign_endpoint;
mod full_restart;
mod mass_reconnect;
mod outage_at_each_step;
mod quorum_loss;
mod routing_during_outage;
