//! Who may reach the data of a node that has services.

use annulus_ledger::client::Ledger;
use annulus_tests::{cluster::Setup, pki::CLIENT};

use super::{RING, deposit, run, start};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn a_caller_of_the_service_can_neither_export_nor_write_past_it() {
    let cluster = start(Setup::secure()).await;
    let ledger = Ledger::new(cluster.client(RING).await);
    ledger.transfer(deposit("a", "first", 1)).await.unwrap();
    let file = cluster.dir().join("ledger.kv").display().to_string();
    let (export, import) = (
        format!("kv export ledger {file}"),
        format!("kv import ledger {file} --overwrite"),
    );
    for (identity, line, is_allowed) in [
        (CLIENT, export.as_str(), false),
        (CLIENT, "kv put ledger key value", false),
        ("operator/ops", &export, false),
        ("backup/nightly", &export, true),
        (CLIENT, &import, false),
        ("backup/nightly", &import, false),
        ("operator/ops", &import, true),
    ] {
        let tls = cluster.pki().tls(identity);
        let (cert, key) = (tls.files().cert.display(), tls.files().key.display());
        let line = format!("{line} --tls-cert {cert} --tls-key {key}");
        let ran = run(&cluster, &line).await;
        assert_eq!(ran.code == 0, is_allowed, "{identity}: {ran:?}");
        assert_eq!(ran.stderr.contains("may not"), !is_allowed, "{ran:?}");
    }
    assert_eq!(ledger.total().await.unwrap(), 1);
}
