//! Machines on one switch, and the test beside them; cables that break one way or both.
//!
//! ```text
//!   test  198.18.x.1 --- switch --- s1  198.18.x.2:7000
//!                          |  \---- s2  198.18.x.3:7000
//!                          \------- n1  198.18.x.4:7000
//! ```
//!
//! What a cut takes away is addressed to a card that nobody has. The sender notices nothing: no
//! error, no reset, no answer, as with a cable that is pulled.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU32, Ordering},
    },
};

use crate::machine::{Machine, run_ip};

/// The test process itself, as a party of [`Network::cut`].
pub const TEST: &str = "test";
/// Where every process listens on its machine.
const PORT: u16 = 7_000;
/// Networks in 198.18.0.0/15, which is set aside for tests of networks.
const SUBNETS: u32 = 512;
/// The last part of the test's own address.
const TEST_NUMBER: u8 = 1;
/// A card that nobody has.
const NOBODY: &str = "02:00:00:00:ff:ff";

/// A switch and what is plugged into it. All of it is gone when it is dropped.
#[derive(Debug)]
pub struct Network {
    /// The card of the test process.
    card: String,
    subnet: u8,
    half: u8,
    disk_bytes: u64,
    machines: Mutex<BTreeMap<String, Plugged>>,
    switch: Machine,
}

#[derive(Debug)]
struct Plugged {
    number: u8,
    machine: Arc<Machine>,
}

/// Where a process is to run.
#[derive(Debug)]
pub struct Place {
    /// Where it listens.
    pub endpoint: String,
    /// Its folder, by the name that it has there.
    pub data_dir: PathBuf,
    /// The same folder, as the test can reach it.
    pub seen_data_dir: PathBuf,
    /// What goes before its command.
    pub enter: Vec<String>,
}

fn card_address(number: u8) -> String {
    format!("02:00:00:00:00:{number:02x}")
}

impl Network {
    /// A switch with nothing but the test on it; each machine will have so large a disk.
    ///
    /// # Panics
    /// If none can be made although [`crate::machine::why_not`] names no reason.
    #[must_use]
    pub fn new(disk_bytes: u64) -> Self {
        static MADE: AtomicU32 = AtomicU32::new(0);
        if let Some(reason) = crate::machine::why_not() {
            panic!("this test cannot run here: {reason}");
        }
        let switch = Machine::start(None);
        let made = MADE.fetch_add(1, Ordering::Relaxed);
        // An interface's name may have 15 letters, and a process's number up to 7.
        let card = format!("an{}x{made}", std::process::id());
        switch.ip("link add hub type bridge");
        switch.ip("link set hub up");
        let here = |args: &str| run_ip(&[], args);
        let mac = card_address(TEST_NUMBER);
        let made = here(&format!(
            "link add {card} address {mac} type veth peer name test netns {}",
            switch.pid()
        ));
        made.and_then(|()| here(&format!("link set {card} up")))
            .unwrap_or_else(|said| panic!("{said}"));
        switch.ip("link set test master hub up");

        // A route can be there once only: whoever adds it has the subnet, whoever else runs.
        let first = fastrand::u32(..SUBNETS);
        let free = (0..SUBNETS).map(|more| (first + more) % SUBNETS);
        let mut free = free.map(|at| (18 + (at / 256) as u8, (at % 256) as u8));
        let taken = free.find(|(half, subnet)| {
            let net = format!("198.{half}.{subnet}");
            let claim = here(&format!("route add {net}.0/24 dev {card}"));
            claim
                .and_then(|()| here(&format!("addr add {net}.{TEST_NUMBER}/32 dev {card}")))
                .is_ok()
        });
        let (half, subnet) = taken.expect("a free subnet");
        Self {
            card,
            subnet,
            half,
            disk_bytes,
            machines: Mutex::default(),
            switch,
        }
    }

    fn machines(&self) -> MutexGuard<'_, BTreeMap<String, Plugged>> {
        self.machines
            .lock()
            .expect("nobody panics while holding it")
    }

    fn address(&self, number: u8) -> Ipv4Addr {
        Ipv4Addr::new(198, self.half, self.subnet, number)
    }

    /// The test's own address, for what it listens on itself.
    #[must_use]
    pub fn test_address(&self) -> Ipv4Addr {
        self.address(TEST_NUMBER)
    }

    /// A new machine; its disk is at `at`, which no other machine sees.
    ///
    /// # Panics
    /// If there are too many, or the name is taken.
    #[must_use]
    pub fn place(&self, name: &str, at: &Path) -> Place {
        std::fs::create_dir_all(at).expect("a folder of the test");
        let machine = Arc::new(Machine::start(Some((at, self.disk_bytes))));
        let mut machines = self.machines();
        let number = u8::try_from(machines.len() + 2).expect("fewer than 250 machines");
        let (mac, address) = (card_address(number), self.address(number));
        self.switch.ip(&format!(
            "link add port{number} type veth peer name card address {mac} netns {}",
            machine.pid()
        ));
        self.switch
            .ip(&format!("link set port{number} master hub up"));
        machine.ip(&format!("addr add {address}/24 dev card"));
        machine.ip("link set card up");
        let place = Place {
            endpoint: format!("{address}:{PORT}"),
            data_dir: at.join("data"),
            seen_data_dir: machine.disk().join("data"),
            enter: machine.enter(),
        };
        let before = machines.insert(name.to_owned(), Plugged { number, machine });
        assert!(before.is_none(), "two machines called {name}");
        place
    }

    /// The disk of a machine, as this process can reach it.
    ///
    /// # Panics
    /// If there is no such machine.
    #[must_use]
    pub fn disk(&self, name: &str) -> PathBuf {
        self.machines()[name].machine.disk()
    }

    /// Whether the disk of a machine can be written.
    pub fn writable(&self, name: &str, writable: bool) {
        self.machines()[name].machine.writable(writable);
    }

    /// From now on nothing that `from` sends to `to` arrives; the other way nothing changes.
    pub fn cut(&self, from: &str, to: &str) {
        self.send(from, to, NOBODY);
    }

    /// Nothing arrives, whichever way.
    pub fn cut_both(&self, one: &str, other: &str) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Both ways work again.
    pub fn mend(&self, one: &str, other: &str) {
        for (from, to) in [(one, other), (other, one)] {
            self.send(from, to, &card_address(self.number(to)));
        }
    }

    fn number(&self, name: &str) -> u8 {
        match name {
            TEST => TEST_NUMBER,
            name => self.machines()[name].number,
        }
    }

    /// What `from` sends to `to` goes to this card.
    fn send(&self, from: &str, to: &str, card: &str) {
        let to = self.address(self.number(to));
        let neighbour =
            |dev: &str| format!("neigh replace {to} lladdr {card} nud permanent dev {dev}");
        if from == TEST {
            run_ip(&[], &neighbour(&self.card)).unwrap_or_else(|said| panic!("{said}"));
        } else {
            let machine = Arc::clone(&self.machines()[from].machine);
            machine.ip(&neighbour("card"));
        }
    }
}
