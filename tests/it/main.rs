//! Real processes on loopback: clusters that are loaded, killed, paused and asked nonsense.
//!
//! Test names are sentences; a case of the design's list has its number in front.

mod availability;
mod bad_input;
mod begin_empty;
mod c11_drain;
mod c12_two_changes;
mod c15_removing_the_dead;
mod c17_two_processes;
mod c18_changed_facts;
mod c20_short_cuts;
mod c21_killed_together;
mod c25_alone;
mod c41_everybody_returns;
mod c51_dead_in_mid_copy;
mod c52_words_without_data;
mod c53_write_load;
mod c55_sick_cluster;
mod check;
mod convert;
mod daemons;
mod examples;
mod failover;
mod frozen_clients;
mod grpcurl;
mod housekeeping;
mod input_files;
mod killed_at_each_step;
mod layouts;
mod main_job;
mod monitoring;
mod old_directories;
mod outage;
mod placement_rules;
mod plan;
mod reachability;
mod reclaim;
mod recovery;
mod redis;
mod relay;
mod repartition;
mod runbooks;
mod safety_window;
mod scripting;
mod security;
mod shipped;
mod sidecar;
mod single_replica;
mod tls_cli;
mod told;
mod ui;
mod undo;

/// The binary under test; cargo builds it for this package's tests.
const BINARY: &str = env!("CARGO_BIN_EXE_annulus-under-test");
