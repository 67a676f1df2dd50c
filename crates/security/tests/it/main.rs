//! The gate and the dialer over loopback connections.
#![cfg(test)]

mod access;
mod certificates;
mod handshakes;
mod issuers;
mod limits;
mod rotation;
mod support;
