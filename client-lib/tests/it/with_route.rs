//! `Client::with_route`: which table it uses, and when a thread releases one.

use std::{
    cell::Cell,
    panic::catch_unwind,
    sync::{Arc, Weak, mpsc},
    thread,
};

use annulus_client::{Client, LookupError, testing::TestRing};
use annulus_ring::Lookup;

fn epoch(client: &Client) -> u64 {
    client.with_route(b"key", |route| route.epoch().0).unwrap()
}

/// Makes this thread cache the client's table, and returns a reference that does not keep it alive.
fn cache(client: &Client) -> Weak<Lookup> {
    epoch(client);
    Arc::downgrade(&client.current().unwrap())
}

fn is_freed(table: &Weak<Lookup>) -> bool {
    table.strong_count() == 0
}

#[test]
fn with_route_agrees_with_lookup_at_every_epoch() {
    let ring = TestRing::new(["a", "b"]);
    let client = ring.client();
    for leaving in ["a", "b"] {
        for key in (0..100_u32).map(u32::to_be_bytes) {
            let expected = client.lookup(&key).unwrap();
            let compared = client.with_route(&key, |route| {
                assert_eq!(route.epoch(), expected.epoch());
                assert_eq!(route.slot, expected.slot);
                assert_eq!(route.owner(), expected.owner());
            });
            compared.unwrap();
        }
        ring.remove(leaving);
    }
    let error = client.with_route(b"key", |_| ()).unwrap_err();
    assert!(matches!(error, LookupError::NoOwner(_)));
}

#[test]
fn more_clients_than_a_thread_caches_each_use_their_own_table() {
    let names: Vec<_> = (0..70).map(|number| format!("n{number}")).collect();
    let clients: Vec<_> = names
        .iter()
        .map(|name| TestRing::new([&**name]).client())
        .collect();
    for _ in 0..2 {
        for (name, client) in names.iter().zip(&clients) {
            let owner = client.with_route(b"key", |route| route.owner().node_id.to_string());
            assert_eq!(&owner.unwrap(), name);
        }
    }
    let tables: Vec<_> = clients.iter().map(cache).collect();
    thread::spawn(move || drop(clients)).join().unwrap();
    assert!(tables.iter().filter(|table| !is_freed(table)).count() <= 64);
}

#[test]
fn a_nested_call_sees_a_new_epoch_and_no_later_call_goes_back() {
    let (ring, other) = (TestRing::new(["a"]), TestRing::new(["b"]));
    let client = ring.client();
    // The outer call of the first round loads its table, and that of the second finds it cached.
    for before in 1..=2 {
        let nested = client.with_route(b"key", |outer| {
            ring.advance();
            let inner = epoch(&client);
            (outer.epoch().0, inner, epoch(&other.client()))
        });
        assert_eq!(nested.unwrap(), (before, before + 1, 1));
        assert_eq!(epoch(&client), before + 1);
    }
}

#[test]
fn a_panic_in_the_closure_keeps_no_table_and_later_calls_work() {
    let ring = TestRing::new(["a"]);
    let client = ring.client();
    let table = cache(&client);
    let panicked = catch_unwind(|| client.with_route::<()>(b"key", |_| panic!("a caller's bug")));
    assert!(panicked.is_err());
    ring.advance();
    assert!(is_freed(&table));
    assert_eq!(epoch(&client), 2);
}

#[test]
fn a_thread_keeps_an_old_table_only_until_its_next_call() {
    let ring = TestRing::new(["a"]);
    let table = cache(&ring.client());
    ring.advance();
    assert!(!is_freed(&table));
    assert_eq!(epoch(&ring.client()), 2);
    assert!(is_freed(&table));
}

#[test]
fn the_thread_that_drops_a_client_releases_its_table_at_once() {
    let client = TestRing::new(["a"]).client();
    let table = cache(&client);
    drop(client);
    assert!(is_freed(&table));
}

#[test]
fn other_threads_release_a_dropped_clients_table_at_their_next_new_epoch() {
    let (dropped, ring) = (TestRing::new(["a"]).client(), TestRing::new(["b"]));
    epoch(&ring.client());
    let table = cache(&dropped);
    thread::spawn(move || drop(dropped)).join().unwrap();
    ring.advance();
    epoch(&ring.client());
    assert!(is_freed(&table));
}

#[test]
fn an_exiting_thread_releases_its_tables_even_if_a_destructor_looks_up() {
    struct LookUpOnDrop(Client, mpsc::Sender<u64>);
    impl Drop for LookUpOnDrop {
        fn drop(&mut self) {
            self.1.send(epoch(&self.0)).unwrap();
        }
    }
    thread_local! {
        static BEFORE: Cell<Option<LookUpOnDrop>> = const { Cell::new(None) };
        static AFTER: Cell<Option<LookUpOnDrop>> = const { Cell::new(None) };
    }

    let ring = TestRing::new(["a"]);
    let (client, (send, epochs)) = (ring.client(), mpsc::channel());
    // In either order of destructors, one of these runs after the library's own.
    let thread = thread::spawn(move || {
        BEFORE.set(Some(LookUpOnDrop(client.clone(), send.clone())));
        let table = cache(&client);
        AFTER.set(Some(LookUpOnDrop(client, send)));
        table
    });
    let table = thread.join().unwrap();
    assert_eq!(epochs.into_iter().collect::<Vec<_>>(), [1, 1]);
    ring.advance();
    assert!(is_freed(&table));
}
