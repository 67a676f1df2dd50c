//! Ring settings, layouts, conversions and disk space.

pub mod disk_space;
mod doubling;
mod housekeeping;
mod layouts;
mod placement_rules;
mod repartition;
