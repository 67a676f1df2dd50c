//! Checks that every store call is idempotent, because the agent repeats calls after a failure.

use super::{
    bench::{Bench, Done, Stop, same},
    scenario::{Effect, Picture, SCENARIO},
};

pub(super) fn each_call_twice(bench: &Bench<'_>) -> Done {
    let store = bench.empty()?;
    for call in SCENARIO {
        let before = Picture::of(&*store)?;
        (call.make)(&*store)?;
        let once = Picture::of(&*store)?;
        match call.effect {
            Effect::Always => continue,
            Effect::Nothing => same(&format!("the replicas after {}", call.name), &before, &once)?,
            Effect::Once => {}
        }
        if let Err(error) = (call.make)(&*store) {
            let expected = format!("{}, repeated: Ok", call.name);
            return Err(Stop::broken(expected, format!("{error:?}")));
        }
        let what = format!("the replicas after {}, repeated", call.name);
        same(&what, once, Picture::of(&*store)?)?;
    }
    Ok(())
}
