//! Tests of the simulator through its public interface.

mod bad_input;
mod balance;
mod claims;
mod exact;
mod file_formats;
mod golden;
mod live;
