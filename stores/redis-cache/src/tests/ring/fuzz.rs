//! Seeded fuzzing of a gateway's request path. `ANNULUS_SIM_SEEDS` sets the number of runs.

use std::{
    io::{Read as _, Write as _},
    net::{Shutdown, SocketAddr, TcpStream},
    sync::atomic::{AtomicBool, Ordering},
};

use fastrand::Rng;
use redis::{Parser, Value};

use super::{DEADLINE, Fleet, Redis};
use crate::gateway::{Gateway, GatewayConfig, resp};

const WORDS: &str = "a b c 0 1 2 3 -1 4294967295x 1.5 * + - $ annulus:fence streams block count match \
    store by get db left auth setname load exists flush encoding usage group \r\n  return(1)";
const BYTES: &[u8] = b"*$\r\n-0129 :%\"\0\xff";

static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

/// A random command, and more often one that changes the session.
fn request(random: &mut Rng, names: &[String]) -> Vec<u8> {
    const COMMON: [&str; 10] = [
        "multi", "exec", "discard", "hello", "mget", "mset", "eval", "scan", "client", "script",
    ];
    let words = Vec::from_iter(WORDS.split(' '));
    let mut command = vec![match random.usize(..4) {
        0 => COMMON[random.usize(..COMMON.len())],
        _ => &names[random.usize(..names.len())],
    }];
    let count = random.usize(..4) + random.usize(..4) * random.usize(..2);
    command.extend((0..count).map(|_| {
        words[random
            .usize(..words.len())
            .min(random.usize(..words.len() * 2))]
    }));
    resp::strings(&command).into()
}

/// Sends `stream` in random pieces, and returns all replies.
fn exchange(address: SocketAddr, mut stream: &[u8], random: &mut Rng) -> Vec<Value> {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_nodelay(true).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    while let Some(piece) = stream.split_off(..random.usize(1..400).min(stream.len()))
        && !piece.is_empty()
        && socket.write_all(piece).is_ok()
    {}
    drop(socket.shutdown(Shutdown::Write));
    let mut bytes = Vec::new();
    let read = socket.read_to_end(&mut bytes);
    assert!(read.is_ok() || read.unwrap_err().kind() == std::io::ErrorKind::ConnectionReset);
    let (mut parser, mut rest) = (Parser::new(), &bytes[..]);
    std::iter::from_fn(|| parser.parse_value(&mut rest).ok()).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs redis-server"]
async fn random_requests_get_one_reply_each_and_never_disturb_other_clients() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        HAS_PANICKED.fetch_or(
            std::thread::current().name() == Some("gateway"),
            Ordering::Relaxed,
        );
        report(panic);
    }));
    let fleet = Fleet::bootstrap(Redis::start(), Redis::start()).await;
    fleet.at_rest("n1", true).await;
    let config = GatewayConfig::new(fleet.client().await, ([127, 0, 0, 1], 0).into());
    let gateway = Gateway::start(config).unwrap();
    let address = gateway.local_addr();
    let mut names: Vec<String> = fleet.nodes["n1"].0.query("COMMAND LIST");
    names.retain(|name| {
        !name.contains('|') && !["quit", "flushdb", "flushall"].contains(&&name[..])
    });
    names.sort();
    let seeds = std::env::var("ANNULUS_SIM_SEEDS").map_or(1, |text| text.parse().unwrap());
    let fuzz = move || {
        for run in 0..seeds * 400 {
            let mut random = Rng::with_seed(run);
            let mut stream = Vec::from_iter((0..50).flat_map(|_| request(&mut random, &names)));
            let replies = exchange(address, &stream, &mut random);
            assert_eq!(replies.len(), 50, "run {run}: {:?}", replies.last());
            let text = format!("{replies:?}");
            assert!(
                !text.contains("UNKNOWN") && !text.contains("UNAVAILABLE"),
                "run {run}: {text}"
            );

            for _ in 0..random.usize(1..4) {
                let at = random.usize(..stream.len());
                let inserted = (0..random.usize(..3)).map(|_| BYTES[random.usize(..BYTES.len())]);
                let inserted = Vec::from_iter(inserted);
                stream.splice(at..at + random.usize(..2), inserted);
            }
            let text = format!("{:?}", exchange(address, &stream, &mut random));
            assert!(
                !text.contains("UNKNOWN") && !text.contains("UNAVAILABLE"),
                "run {run}: {text}"
            );
            let counted = exchange(address, b"INCR canary\r\n", &mut random);
            assert_eq!(counted, [Value::Int(run as i64 + 1)]);
            assert!(!HAS_PANICKED.load(Ordering::Relaxed), "run {run}");
        }
    };
    tokio::task::spawn_blocking(fuzz).await.unwrap();
    gateway.shutdown().await;
}
