//! The wrapper of `--strict-scripts`.

use super::Redis;
use crate::gateway::wrapper::wrap;

#[test]
#[ignore = "needs redis-server"]
fn a_strict_script_writes_only_its_declared_keys() {
    let redis = Redis::start();
    let script = b"redis.call('SET', KEYS[1], 1) redis.pcall('SET', 'other', 1) return 1";
    let mut eval = redis::cmd("EVAL");
    eval.arg(&wrap(script, &[], b"", true).unwrap()[..])
        .arg(1)
        .arg("declared");
    let reply = redis.server().with("run a script", |connection| {
        Ok(eval.query::<i64>(connection))
    });
    assert_eq!(redis.keys(), ["declared"]);
    let error = reply.unwrap().unwrap_err().to_string();
    assert!(error.contains("'other' is not declared"), "{error}");
}
