//! Passes what is left of the node's safety window to one instance of the service.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use annulus_agent::{exclusive::now, simulated};
use tokio::time::timeout;
use tracing::warn;

use super::Driver;
use crate::{
    Error, Service,
    protocol::{Call, Lease, Load},
    shared::Fault,
};

const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(2);
/// Names the last instance that was granted a lease.
const FILE: &str = "lease-holder";

/// The only instance that may hold a lease. Its predecessor may still be running, for example while it
/// shuts down, so the holder changes only after the last lease has expired.
struct Holder {
    path: PathBuf,
    instance: Option<String>,
    /// When its lease ends at the latest, by [`now`].
    until: Duration,
}

impl Holder {
    /// `window` bounds the lease that an earlier process granted.
    fn load(dir: &Path, window: Duration) -> Self {
        let path = dir.join(FILE);
        let instance = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            // An unreadable file names an unknown holder.
            read => Some(read.unwrap_or_default()),
        };
        let mut holder = Self {
            path,
            instance,
            until: Duration::ZERO,
        };
        if holder.instance.is_some() {
            holder.granted(window);
        }
        holder
    }

    /// Adds 10% for the drift between two clocks.
    fn granted(&mut self, lease: Duration) {
        self.until = self.until.max(now() + lease + lease / 10);
    }

    /// Makes `instance` the holder, or says why it must wait.
    async fn admit(&mut self, instance: &str) -> Result<(), String> {
        if self.instance.as_deref() == Some(instance) {
            return Ok(());
        }
        if now() < self.until {
            return Err("the service has restarted, and serves once its previous process's lease has expired".to_owned());
        }
        let (path, text) = (self.path.clone(), instance.to_owned());
        let write = move || {
            annulus_util::write_atomically(&path, &path.with_extension("new"), |file| {
                file.write_all(text.as_bytes())
            })
        };
        let written = simulated::spawn_blocking(write)
            .await
            .map_err(io::Error::other);
        let failed = |error| format!("cannot write {}: {error}", self.path.display());
        written.flatten().map_err(failed)?;
        self.instance = Some(instance.to_owned());
        Ok(())
    }
}

/// A service's request for a lease.
struct Ask {
    instance: String,
    session: String,
    now_ms: u64,
    load: Option<Load>,
}

async fn call(service: &impl Service, lease: Lease) -> Result<Ask, Error> {
    let reply = timeout(TIMEOUT, service.exclusive(Call::Lease(lease))).await;
    let reply = reply.map_err(|_| format!("no response within {TIMEOUT:?}"))??;
    match (reply.instance, reply.now_ms) {
        (Some(instance), Some(now_ms)) if !instance.is_empty() => Ok(Ask {
            instance,
            session: reply.session.unwrap_or_default(),
            now_ms,
            load: reply.load,
        }),
        _ => Err("the response has no instance or now_ms; the service needs the middleware for exclusive rings".into()),
    }
}

pub(super) async fn run(driver: &Driver<impl Service>, dir: &Path) {
    let mut holder = Holder::load(dir, driver.agent.safety_window());
    let mut sessions = driver.session.subscribe();
    let mut asked: Option<Ask> = None;
    loop {
        let session = sessions.borrow_and_update().clone();
        let attached = session.as_ref().map(|one| &one.instance);
        let (mut lease, mut fault) = (Lease::default(), None);
        if let Some(ask) = asked.take().filter(|ask| Some(&ask.instance) == attached)
            && driver.assignment().is_some()
        {
            match holder.admit(&ask.instance).await {
                Err(reason) => fault = Some(Fault::Blocked(reason)),
                Ok(()) => {
                    // This is read after the service asked, so the lease ends before the window does.
                    let left = driver.agent.lease_left();
                    holder.granted(left);
                    driver.holder.send_replace(Some(ask.instance.clone()));
                    lease = Lease {
                        instance: ask.instance,
                        asked_ms: ask.now_ms,
                        lease_ms: u64::try_from(left.as_millis()).unwrap_or(0),
                    };
                }
            }
        }
        let result = call(&*driver.service, lease).await;
        let load = result.as_ref().ok().and_then(|ask| ask.load.as_ref());
        let meter = &driver.shared.lease_load;
        meter.add_counts(load, driver.shared.slot_count(), now());
        match result {
            Ok(ask) => {
                // The response may predate an attach that ended meanwhile.
                let is_current = !sessions.has_changed().unwrap_or(true);
                if is_current && session.as_ref().is_some_and(|one| one.id != ask.session) {
                    driver.end_session();
                }
                asked = Some(ask);
            }
            Err(error) => fault = Some(Fault::Down(format!("the lease hook failed: {error}"))),
        }
        if let (Some(fault), None) = (
            &fault,
            driver.shared.lease_fault.send_replace(fault.clone()),
        ) {
            warn!("{}", fault.message());
        }
        // A new instance should not wait for its first lease.
        let instance = asked.as_ref().map(|ask| ask.instance.clone());
        let was_attached = instance.as_ref() == attached;
        let mut changes = driver.session.subscribe();
        let attaches = changes.wait_for(|one| {
            !was_attached
                && one
                    .as_ref()
                    .is_some_and(|one| Some(&one.instance) == instance.as_ref())
        });
        drop(timeout(INTERVAL, attaches).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn another_instance_waits_for_the_holders_lease_even_after_a_restart_of_the_sidecar() {
        let (dir, window) = (tempfile::tempdir().unwrap(), Duration::from_secs(3_600));
        let mut holder = Holder::load(dir.path(), window);
        holder.admit("a").await.unwrap();
        holder.granted(window);
        assert!(holder.admit("b").await.is_err());

        let mut restarted = Holder::load(dir.path(), window);
        assert!(restarted.admit("b").await.is_err());
        restarted.admit("a").await.unwrap();

        let mut expired = Holder::load(dir.path(), Duration::ZERO);
        expired.admit("b").await.unwrap();
        assert_eq!(Holder::load(dir.path(), window).instance.unwrap(), "b");
    }
}
