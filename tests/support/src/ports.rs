//! Loopback ports for servers that start later, or that stop and start again on the same port.
//!
//! A process reserves a block of ports by listening on the first one. That excludes the processes of all
//! users, takes one file descriptor per block, and ends with the process. `tests/redis_fleet/fleet.py`
//! reserves the same blocks in the same way.

use std::{net::TcpListener, ops::Range, sync::Mutex};

/// These ports lie below the ephemeral range, so no outgoing connection takes one while its server is down.
const PORTS: Range<u16> = 12_000..32_000;
/// `annulus dev` picks ports from here on without reserving them, so those blocks are the last resort.
const FIRST_DEV_PORT: u16 = 17_000;
const BLOCK_SIZE: u16 = 100;

static BLOCKS: Mutex<Vec<Block>> = Mutex::new(Vec::new());

struct Block {
    _reservation: TcpListener,
    unused: Range<u16>,
}

impl Block {
    fn reserve(first: u16) -> Option<Self> {
        Some(Self {
            _reservation: listen(first)?,
            unused: first + 1..first + BLOCK_SIZE,
        })
    }

    fn reserve_any() -> Option<Self> {
        let mut firsts: Vec<u16> = PORTS.step_by(BLOCK_SIZE.into()).collect();
        let preferred = firsts.partition_point(|first| *first < FIRST_DEV_PORT);
        // Vary the start, because the children of a test that has just exited may still dial its ports.
        firsts[..preferred].rotate_left(std::process::id() as usize % preferred);
        firsts.into_iter().find_map(Self::reserve)
    }

    fn next_free(&mut self) -> Option<u16> {
        self.unused.find(|port| listen(*port).is_some())
    }
}

fn listen(port: u16) -> Option<TcpListener> {
    TcpListener::bind(("127.0.0.1", port)).ok()
}

/// Returns an unused port that no other test, in any process, gets until this process exits.
///
/// # Panics
/// If every block is reserved.
#[must_use]
pub fn free() -> u16 {
    let mut blocks = BLOCKS.lock().expect("no earlier call ran out of ports");
    loop {
        if let Some(port) = blocks.last_mut().and_then(Block::next_free) {
            return port;
        }
        blocks.push(Block::reserve_any().expect("a block of loopback ports is free"));
    }
}

/// Returns `127.0.0.1:PORT` with a port from [`free`].
#[must_use]
pub fn free_endpoint() -> String {
    format!("127.0.0.1:{}", free())
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, env, process::Command};

    use super::*;

    /// Runs itself again in a child process, which gets the parent's ports in a variable.
    #[test]
    fn another_process_cannot_get_a_reserved_port() {
        const VARIABLE: &str = "ANNULUS_PARENT_PORTS";
        let ports: BTreeSet<u16> = (0..BLOCK_SIZE).map(|_| free()).collect();
        assert_eq!(ports.len(), usize::from(BLOCK_SIZE));
        if let Ok(taken) = env::var(VARIABLE) {
            for port in taken.split(',') {
                let port: u16 = port.parse().expect("a port");
                assert!(!ports.contains(&port), "{port}");
                assert!(Block::reserve(port - port % BLOCK_SIZE).is_none(), "{port}");
            }
            return;
        }
        let taken: Vec<_> = ports.iter().map(u16::to_string).collect();
        let child = Command::new(env::current_exe().expect("this program"))
            .arg("another_process_cannot_get_a_reserved_port")
            .env(VARIABLE, taken.join(","))
            .output()
            .expect("the child runs");
        let summary = String::from_utf8_lossy(&child.stdout);
        assert!(summary.contains(" 1 passed"), "{child:?}");
    }
}
