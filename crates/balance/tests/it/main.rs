//! Tests of the planner through its public interface.

mod cluster;
mod estimates;
mod noise;
mod properties;
mod rules;
