//! Deterministic simulation of whole clusters in one process.
//!
//! Real servers, data nodes and clients run on simulated hosts. turmoil simulates the network and clock,
//! and this crate simulates the disks. The seed determines the entire run.
//!
//! turmoil can seed tokio's own randomness only with `--cfg tokio_unstable`, so this crate is empty without
//! that flag. `cargo x slow`, `cargo x seeds` and `cargo x sim` set it.

#![cfg(tokio_unstable)]

pub mod audit;
pub mod availability;
pub mod backup;
pub mod balance;
pub mod canary;
pub mod clock;
pub mod contained;
pub mod copies;
pub mod damage;
pub mod dead_cache;
pub mod disk;
pub mod empty_start;
pub mod exclusive;
pub mod export;
pub mod external;
pub mod extras;
pub mod faults;
pub mod incident;
pub mod layouts;
pub mod load;
pub mod logs;
pub mod net;
pub mod operator;
pub mod outage;
pub mod peek;
pub mod plain;
mod probe;
pub mod process;
pub mod reads;
pub mod record;
pub mod refill;
pub mod replicas;
pub mod returns;
pub mod run;
pub mod scenario;
pub mod supervisor;
pub mod tags;
pub mod unreadable;
pub mod upgrade;
pub mod voters;
pub mod watcher;
pub mod world;

pub use annulus_checker::{admin, judge, layout, prober, slots};
