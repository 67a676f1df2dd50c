//! Data nodes that die, freeze or lose their data.

mod availability;
mod damaged_files;
mod dead_node_removal;
mod failover;
pub mod interrupted_copy;
mod killed_at_each_step;
mod lost_slots;
mod old_directories;
mod remedies;
mod restarts;
mod safety_window;
mod stopping;
