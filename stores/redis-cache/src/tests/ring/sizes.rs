//! The work that a move costs, with slots below and above one chunk.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn a_drain_dumps_each_entry_once_and_restores_in_batches_over_one_connection() {
    for per_slot in [300, 1_500] {
        let fleet = Fleet::bootstrap(Redis::start(), Redis::start()).await;
        let client = fleet.client().await;
        let [(to, _), (from, _)] = ["n1", "n2"].map(|name| &fleet.nodes[name]);
        let moves = |key: &Bytes| client.lookup(key).unwrap().owner().node_id.as_str() == "n2";
        let keys = Vec::from_iter((0..32 * per_slot).map(key).filter(moves));
        let mut fill = redis::cmd("MSET");
        keys.iter().for_each(|key| _ = fill.arg((&key[..], "v")));
        from.server().with("fill", |to| fill.exec(to)).unwrap();
        super::super::wait_for("the fences", || {
            [to, from]
                .iter()
                .all(|one| one.query("HEXISTS annulus:fence head"))
        });
        [to, from]
            .iter()
            .for_each(|one| one.run("CONFIG RESETSTAT"));

        let drain = v1::DrainNodeRequest {
            ring: RING.to_owned(),
            node: "n2".to_owned(),
            ..v1::DrainNodeRequest::default()
        };
        fleet.admin.drain_node(drain).await.unwrap();
        let drained = fleet.at_rest("n2", false).await;
        assert_eq!(drained.changes.last().unwrap().reason, "");
        let count = keys.len() as u64;
        assert_eq!(to.keys().len() as u64, count);
        // The agent's trial commands include a dump.
        assert!(from.calls("dump") < count + 10, "{per_slot}");
        assert!(to.calls("evalsha") < count / 50, "{per_slot}");
        // One scan finds the entries, and one deletes them. A page has about 500 keys.
        assert!(from.calls("scan") <= 2 * (count / 500 + 2), "{per_slot}");
        let dialed: u64 = to.info("total_connections_received").parse().unwrap();
        assert!(dialed < 12, "{dialed} connections");
    }
}
