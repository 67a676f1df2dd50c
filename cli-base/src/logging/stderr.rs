//! Writes to standard error without ever failing and, in daemons, without blocking.
//!
//! tracing-appender does not fit: its guard prints to standard output when the queue is full at
//! exit, which blocks if both streams share the stalled pipe.

use std::{
    io::{self, Write},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
        mpsc::{self, Receiver, SyncSender},
    },
    time::{Duration, Instant},
};

const QUEUED_LINES: usize = 4_096;
/// The writer's pause after it has emptied the queue. Waking it for each line would slow a server's commits.
const GATHER_TIME: Duration = Duration::from_millis(10);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: OnceLock<SyncSender<Vec<u8>>> = OnceLock::new();
static PENDING: AtomicU64 = AtomicU64::new(0);
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// Moves all later writes to a thread.
pub fn start_queue() -> io::Result<()> {
    let (queue, lines) = mpsc::sync_channel(QUEUED_LINES);
    std::thread::Builder::new()
        .name("log-writer".to_owned())
        .spawn(move || drain(&lines))?;
    QUEUE.get_or_init(|| queue);
    Ok(())
}

fn drain(lines: &Receiver<Vec<u8>>) {
    while let Ok(first) = lines.recv() {
        for line in std::iter::once(first).chain(lines.try_iter()) {
            write_queued(&line);
        }
        std::thread::sleep(GATHER_TIME);
    }
}

fn write_queued(line: &[u8]) {
    if io::stderr().write_all(line).is_err() {
        DROPPED.fetch_add(1, Ordering::Relaxed);
    } else if let dropped @ 1.. = DROPPED.swap(0, Ordering::Relaxed) {
        let text =
            format!("annulus: dropped {dropped} log line(s) while standard error was not writable");
        let _ = io::stderr().write_all(&super::format::line(tracing::Level::WARN, &text));
    }
    PENDING.fetch_sub(1, Ordering::Release);
}

/// Writes whole lines, or drops them.
pub fn write(line: Vec<u8>) {
    let Some(queue) = QUEUE.get() else {
        let _ = io::stderr().write_all(&line);
        return;
    };
    PENDING.fetch_add(1, Ordering::Relaxed);
    if queue.try_send(line).is_err() {
        PENDING.fetch_sub(1, Ordering::Relaxed);
        DROPPED.fetch_add(1, Ordering::Relaxed);
    }
}

/// Waits up to a second for queued lines to be written.
pub fn flush() {
    flush_within(FLUSH_TIMEOUT);
}

/// Waits up to `timeout` for queued lines to be written.
pub fn flush_within(timeout: Duration) {
    let start = Instant::now();
    while PENDING.load(Ordering::Acquire) > 0 && start.elapsed() < timeout {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// The subscriber's output.
pub struct Writer;

impl Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        write(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
