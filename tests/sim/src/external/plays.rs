//! The order of operations and faults in a run.

use annulus_mover::TaskKind;

use super::{
    TASKS,
    driver::{Driver, Result},
    faults::{FAULTS, Injection, PARTITIONS},
    operations::{OPERATIONS, Operation},
    setup::Setup,
};

/// The operations of one run that any ring supports. Each meets one fault.
const ROUNDS: usize = 4;

/// Operations for three replicas in three zones. The last leaves the ring with fewer zones.
pub(super) const INCIDENTS: [Operation; 5] = [
    ("joins with a new zone", Driver::join_with_new_zone),
    ("death during joins", Driver::die_during_joins),
    ("abort after a death", Driver::abort_after_death),
    ("maintenance during a copy", Driver::maintain_during_copy),
    ("lost zone", Driver::lose_zone),
];

/// Operations for five replicas in five zones.
pub(super) const WIDE_INCIDENTS: [Operation; 3] = [
    ("failing follower", Driver::maintain_beside_failing_follower),
    ("maintenance during a fence", Driver::maintain_during_fence),
    INCIDENTS[0],
];

/// The sweep's run. A third of the seeds have one replica, a third have three on members in zones of their own, and a
/// third have as many zones as replicas. Every fourth seed has tokens, and every other a second mover.
pub(super) fn sweep(driver: &mut Driver, seed: u64) -> Result {
    let (rf, is_zoned) = match seed % 3 {
        0 => (3, false),
        1 => (if seed % 5 == 2 { 5 } else { 3 }, true),
        _ => (1, false),
    };
    let has_tokens = seed % 4 == 2;
    driver.start(Setup {
        rf,
        is_zoned,
        has_tokens,
        movers: 1 + seed % 2,
    })?;
    driver.save_backup()?;
    // The lists' lengths are coprime, so consecutive seeds go through all pairs.
    for round in (seed as usize * ROUNDS..).take(if is_zoned { 2 } else { ROUNDS }) {
        driver.allow_elections();
        play_round(
            driver,
            OPERATIONS[round % OPERATIONS.len()],
            FAULTS[round % FAULTS.len()],
        )?;
    }
    if is_zoned {
        play_incidents(driver)?;
    } else if rf > 1 {
        driver.maintain(FAULTS[seed as usize % 2])?;
        driver.cross_reports()?;
        driver.lose_new_owner(true)?;
        driver.lose_new_owner(false)?;
        driver.remove_dead_member()?;
    } else if !has_tokens {
        driver.balance(FAULTS[seed as usize % 4])?;
    }
    driver.audit()
}

fn play_round(driver: &mut Driver, (name, operation): Operation, fault: Injection) -> Result {
    driver.aim = TASKS[driver.random.usize(..TASKS.len())];
    driver.world.say(&format!("OPERATION: {name}"));
    operation(driver)?;
    driver.drew(name);
    driver.inject(fault)?;
    driver.settle()
}

/// Plays three incidents in random order, except that a lost zone comes last.
fn play_incidents(driver: &mut Driver) -> Result {
    let mut incidents = match driver.setup.rf {
        3 => INCIDENTS.to_vec(),
        _ => WIDE_INCIDENTS.to_vec(),
    };
    driver.random.shuffle(&mut incidents);
    incidents.truncate(3);
    incidents.sort_by_key(|(name, _)| *name == "lost zone");
    // A survey needs every store, so a restore cannot follow a death.
    let faults = FAULTS.iter().filter(|(name, _)| *name != "restore");
    let faults: Vec<Injection> = faults.copied().collect();
    for incident in incidents {
        let fault = faults[driver.random.usize(..faults.len())];
        play_round(driver, incident, fault)?;
    }
    Ok(())
}

/// Each kind of partition hits each task of a move, and outlasts the task's lease.
pub(super) fn partitions(driver: &mut Driver, seed: u64) -> Result {
    driver.start(Setup {
        rf: if seed.is_multiple_of(2) { 1 } else { 3 },
        is_zoned: false,
        has_tokens: false,
        movers: 2,
    })?;
    driver.outlasts_leases = true;
    for partition in PARTITIONS {
        driver.join()?;
        for kind in [TaskKind::Copy, TaskKind::Fence, TaskKind::Activate] {
            let (mover, task) = match driver.reach(kind)? {
                Some(running) => running,
                None => {
                    driver.join()?;
                    driver.reach(kind)?.ok_or("the join moved nothing")?
                }
            };
            driver.hit(partition, mover, &task)?;
        }
        driver.settle()?;
    }
    driver.audit()
}
