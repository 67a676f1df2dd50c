//! The wrapper of `--strict-scripts`.

use super::Redis;
use crate::gateway::wrapper::wrap;

#[test]
#[ignore = "needs redis-server"]
fn a_strict_script_writes_only_its_declared_keys() {
    let redis = Redis::start();
    let script = b"redis.call('SET', KEYS[1], 1) redis.pcall('SET', 'other', 1) return 1";
    let mut eval = redis::cmd("EVAL");
    eval.arg(&wrap(script, &[], b"", true, true).unwrap()[..])
        .arg(1)
        .arg("declared");
    let reply = redis.server().with("run a script", |connection| {
        Ok(eval.query::<i64>(connection))
    });
    assert_eq!(redis.keys(), ["declared"]);
    let error = reply.unwrap().unwrap_err().to_string();
    assert!(error.contains("'other' is not declared"), "{error}");
}

#[test]
#[ignore = "needs redis-server"]
fn a_strict_script_may_read_a_key_with_a_declared_hash_tag_but_not_write_it() {
    let redis = Redis::start();
    for (call, has_tags, refusal) in [
        ("'EXISTS', '{u1}:cart'", true, None),
        ("'EXISTS', 'cart:{u1}', KEYS[1]", true, None),
        ("'EXISTS', 'u1'", true, None),
        ("'EXISTS', '{u1}:cart'", false, Some("not declared")),
        ("'EXISTS', '{u2}:cart'", true, Some("not declared")),
        ("'EXISTS', '{}{u1}'", true, Some("not declared")),
        ("'EXISTS', 'annulus:{u1}'", true, Some("not declared")),
        ("'INCR', '{u1}:cart'", true, Some("would lose this write")),
        ("'DEL', '{u1}:cart'", true, Some("would lose this write")),
        ("'COPY', KEYS[1], '{u1}:cart'", true, Some("would lose")),
    ] {
        let script = format!("return redis.call({call})");
        let wrapped = wrap(script.as_bytes(), &[], b"", true, has_tags).unwrap();
        let mut eval = redis::cmd("EVAL");
        eval.arg(&wrapped[..]).arg(1).arg("{u1}:name");
        let reply = redis.server().with("run a script", |connection| {
            Ok(eval.query::<i64>(connection))
        });
        match (reply.unwrap(), refusal) {
            (Ok(0), None) => {}
            (Err(error), Some(text)) if error.to_string().contains(text) => {}
            (reply, _) => panic!("{call}: {reply:?}"),
        }
    }
}
