//! Ring settings, layouts, conversions and disk space.

pub mod disk_space;
mod doubling;
mod engines;
mod housekeeping;
mod layouts;
mod placement_rules;
mod repartition;
