//! Passes what is left of the node's safety window to one instance of the service.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use annulus_agent::{exclusive::now, simulated};
use futures::future::join_all;
use sha2::{Digest, Sha256};
use tokio::time::timeout;
use tracing::warn;

use super::{Driver, workers::Workers};
use crate::{
    Error, Service,
    protocol::{Call, Lease, Load},
    shared::Fault,
};

const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(2);
/// Concurrent calls that look for other workers, while an instance waits to become the holder.
const WORKER_PROBES: usize = 4;
/// How much of a problem that the service reports is passed on.
const PROBLEM_CHARS: usize = 200;
/// Names the last instance that was granted a lease.
const FILE: &str = "lease-holder";

/// The only instance that may hold a lease. Its predecessor may still be running, for example while it
/// shuts down, so the holder changes only after the last lease has expired.
struct Holder {
    path: PathBuf,
    instance: Option<String>,
    /// Whether the file is known to name `instance`.
    is_saved: bool,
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
            is_saved: true,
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

    /// Makes `instance` the holder, or says why it must wait. A successor first needs `renew` to return true.
    async fn admit(&mut self, instance: &str, renew: impl FnOnce() -> bool) -> Result<(), String> {
        if self.is_saved && self.instance.as_deref() == Some(instance) {
            return Ok(());
        }
        if now() < self.until {
            return Err("the service has restarted, and serves once its previous process's lease has expired".to_owned());
        }
        if self.instance.is_some() && !renew() {
            return Err("the service has restarted, and serves once the leader has raised its fencing tokens".to_owned());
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
        if let Err(error) = written.flatten() {
            // The file may name either instance now, so the former holder must write it again too.
            self.is_saved = false;
            return Err(format!("cannot write {}: {error}", self.path.display()));
        }
        self.is_saved = true;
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
    problem: Option<String>,
    is_stopping: bool,
    is_stateless: bool,
    is_guarded: bool,
    is_local_only: bool,
    has_unchecked_websockets: bool,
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
            problem: reply.problem.filter(|text| !text.is_empty()),
            is_stopping: reply.stopping,
            is_stateless: reply.stateless,
            is_guarded: reply.guarded,
            is_local_only: reply.local_only,
            has_unchecked_websockets: reply.unchecked_websockets,
        }),
        _ => Err("the response has no instance or now_ms; the service needs the middleware for exclusive rings".into()),
    }
}

/// Grants the lease that `ask` asks for, or says why not.
async fn grant(
    driver: &Driver<impl Service>,
    holder: &mut Holder,
    ask: Ask,
) -> Result<Lease, Fault> {
    // The service chooses its instance, of any length.
    let name = hex::encode(&Sha256::digest(&ask.instance)[..16]);
    let mut restarted_as = None;
    let renew = || {
        restarted_as = Some(name.as_str());
        driver
            .assignment()
            .is_some_and(|assignment| assignment.has_terms_for(&name))
    };
    let is_new = holder.instance.as_ref() != Some(&ask.instance);
    let admitted = holder.admit(&ask.instance, renew).await;
    (driver.agent).report_service(restarted_as, ask.is_stateless, !ask.is_guarded);
    driver.agent.report_websockets(ask.has_unchecked_websockets);
    admitted.map_err(Fault::Blocked)?;
    if is_new {
        driver.is_unused.send_replace(true);
    }
    driver
        .is_local_only
        .send_if_modified(|known| std::mem::replace(known, ask.is_local_only) != ask.is_local_only);
    // This is read after the service asked, so the lease ends before the window does.
    let left = driver.agent.lease_left();
    holder.granted(left);
    let instance = Some(ask.instance.clone());
    (driver.holder)
        .send_if_modified(|known| std::mem::replace(known, instance.clone()) != instance);
    let mut lease = Lease::default();
    lease.instance = ask.instance;
    lease.asked_ms = ask.now_ms;
    lease.lease_ms = u64::try_from(left.as_millis()).unwrap_or(0);
    Ok(lease)
}

pub(super) async fn run(driver: &Driver<impl Service>, dir: &Path) {
    let window = driver.agent.safety_window();
    let mut holder = Holder::load(dir, window);
    let (mut sessions, mut stops) = (driver.session.subscribe(), driver.shared.stop.subscribe());
    let mut workers = Workers::default();
    let mut asked: Option<Ask> = None;
    loop {
        let session = sessions.borrow_and_update().clone();
        let attached = session.as_ref().map(|session| &session.instance);
        let (mut lease, mut fault) = (Lease::default(), None);
        if workers.are_several(window, now()) {
            fault = Some(Fault::Down(format!(
                "several processes answer at {}, so none may serve; run one worker per address",
                driver.service.address()
            )));
        } else if let Some(ask) = asked.take().filter(|ask| Some(&ask.instance) == attached)
            && driver.assignment().is_some()
        {
            match grant(driver, &mut holder, ask).await {
                Ok(granted) => lease = granted,
                Err(reason) => fault = Some(reason),
            }
        }
        // Workers rarely take turns, so a series of single calls could meet only one of them.
        let probes = (0..WORKER_PROBES).filter(|_| fault.is_some());
        let probes = probes.map(|_| call(&*driver.service, Lease::default()));
        for ask in join_all(Vec::from_iter(probes)).await.into_iter().flatten() {
            workers.see(&ask.instance, now());
        }
        lease.drain = stops.borrow_and_update().answer();
        let is_answer = lease.drain.is_some();
        let result = call(&*driver.service, lease).await;
        let load = result.as_ref().ok().and_then(|ask| ask.load.as_ref());
        let meter = &driver.shared.lease_load;
        meter.add_counts(load, driver.shared.slot_count(), now());
        match result {
            Ok(ask) => {
                // The response may predate an attach that ended meanwhile.
                let is_current = !sessions.has_changed().unwrap_or(true);
                if is_current
                    && session
                        .as_ref()
                        .is_some_and(|session| session.id != ask.session)
                {
                    driver.end_session();
                }
                workers.see(&ask.instance, now());
                let stopping = ask.is_stopping.then(|| ask.instance.clone());
                (driver.shared.stop).send_if_modified(|stop| stop.note(stopping, is_answer));
                let problem = ask
                    .problem
                    .as_ref()
                    .map(|text| text.chars().take(PROBLEM_CHARS));
                fault = fault.or(problem.map(|text| Fault::Warning(text.collect())));
                asked = Some(ask);
            }
            Err(error) => {
                asked = None;
                fault = Some(Fault::Down(format!("the lease hook failed: {error}")));
            }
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
        let attaches = changes.wait_for(|current| {
            !was_attached
                && current
                    .as_ref()
                    .is_some_and(|attached| Some(&attached.instance) == instance.as_ref())
        });
        // Among several workers, every attach would end the wait.
        let is_alone = !workers.are_several(window, now());
        let changed = async {
            if !is_alone {
                return std::future::pending().await;
            }
            tokio::select! {
                biased;
                _ = attaches => {}
                _ = stops.changed() => {}
            }
        };
        drop(timeout(INTERVAL, changed).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn another_instance_waits_for_the_holders_lease_even_after_a_restart_of_the_sidecar() {
        let (dir, window) = (tempfile::tempdir().unwrap(), Duration::from_secs(3_600));
        let mut holder = Holder::load(dir.path(), window);
        holder.admit("a", || true).await.unwrap();
        holder.granted(window);
        assert!(holder.admit("b", || true).await.is_err());

        let mut restarted = Holder::load(dir.path(), window);
        assert!(restarted.admit("b", || true).await.is_err());
        restarted.admit("a", || true).await.unwrap();

        let mut expired = Holder::load(dir.path(), Duration::ZERO);
        assert!(expired.admit("b", || false).await.is_err());
        expired.admit("b", || true).await.unwrap();
        assert_eq!(Holder::load(dir.path(), window).instance.unwrap(), "b");
    }

    #[tokio::test]
    async fn the_file_names_the_holder_after_a_failed_change_of_holders() {
        let dir = tempfile::tempdir().unwrap();
        let mut holder = Holder::load(dir.path(), Duration::ZERO);
        holder.admit("a", || true).await.unwrap();
        // Together, these act as a write that fails after its rename.
        let temporary = holder.path.with_extension("new");
        std::fs::write(&holder.path, "b").unwrap();
        std::fs::create_dir(&temporary).unwrap();
        assert!(holder.admit("b", || true).await.is_err());
        std::fs::remove_dir(temporary).unwrap();
        holder.admit("a", || true).await.unwrap();
        assert_eq!(std::fs::read(&holder.path).unwrap(), b"a");
    }
}
