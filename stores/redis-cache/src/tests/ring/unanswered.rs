//! Writes that get no reply.

use std::{
    io::{self, Read as _, Write as _},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use annulus_client::Client;
use annulus_ring::{Epoch, NodeId};

use super::{DEADLINE, Fleet, RING, Redis};
use crate::{CacheClient, session::RECHECK_INTERVAL};

/// Starts a proxy that drops the connection at each request with the value `held`, and counts those.
fn proxy(server: String, held: Arc<AtomicUsize>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for client in listener.incoming() {
            let (mut client, held) = (client.unwrap(), held.clone());
            let mut server = TcpStream::connect(&server).unwrap();
            let (mut from, mut to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            thread::spawn(move || {
                let _ = io::copy(&mut from, &mut to);
                let _ = to.shutdown(Shutdown::Both);
            });
            thread::spawn(move || {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(length @ 1..) = client.read(&mut buffer) {
                    let request = &buffer[..length];
                    if request.windows(6).any(|part| part == b"\nheld\r") {
                        held.fetch_add(1, Ordering::SeqCst);
                        break;
                    }
                    if server.write_all(request).is_err() {
                        break;
                    }
                }
                let _ = server.shutdown(Shutdown::Both);
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn a_write_is_sent_once_and_not_on_a_connection_that_was_closed_while_idle() {
    let fleet = Fleet::bootstrap(Redis::start(), Redis::start()).await;
    let epoch = Epoch(fleet.at_rest("n2", true).await.epoch - 1);
    let client = Client::builder(RING).endpoints([fleet.endpoint()]);
    let client = client.connect_lazy().unwrap();
    client.wait_newer_than(epoch, DEADLINE).await.unwrap();
    let held = Arc::new(AtomicUsize::new(0));
    let proxies = fleet.nodes.iter().map(|(name, (redis, _))| {
        let address = proxy(redis.address.clone(), held.clone());
        (NodeId::new(*name).unwrap(), address)
    });
    let cache = CacheClient::new(client, proxies).unwrap();
    cache.set(b"k", b"first", None).unwrap();

    let error = cache.set(b"k", b"held", None).unwrap_err().to_string();
    assert!(error.contains("may still be applied"), "{error}");
    assert_eq!(held.load(Ordering::SeqCst), 1);

    cache.set(b"k", b"second", None).unwrap();
    for (redis, _) in fleet.nodes.values() {
        redis.query::<u64>("CLIENT KILL TYPE normal");
    }
    // The idle time is the input: a younger connection is not tested before a write.
    thread::sleep(RECHECK_INTERVAL);
    cache.set(b"k", b"third", None).unwrap();
    assert_eq!(cache.get(b"k").unwrap().unwrap(), "third");
}
