//! Ring settings, layouts, conversions, load balancing and disk space.

mod balance;
pub mod disk_space;
mod doubling;
mod engines;
mod housekeeping;
mod layouts;
mod placement_rules;
mod repartition;
mod store_maps;
