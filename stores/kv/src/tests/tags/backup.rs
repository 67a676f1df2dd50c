//! Exports and imports of tags.

use std::{num::NonZeroUsize, time::Duration};

use bytes::Bytes;
use tokio::io::AsyncReadExt as _;
use tonic::Code;

use super::{Rig, put, put_rows, until};
use crate::{
    KvClient,
    backup::{self, BackupError, Item, Options},
    pb::{self, export_client::ExportClient},
    wire,
};

async fn export(client: &KvClient) -> Result<Vec<u8>, BackupError> {
    let mut file = Vec::new();
    backup::export(client, &mut file, Options::default(), |_| {}).await?;
    Ok(file)
}

async fn import(client: &KvClient, file: &[u8]) -> Result<backup::Summary, BackupError> {
    backup::import(client, file, Options::default(), |_| {}).await
}

/// Gives the tag far more bytes than an export reads ahead, between the keys `a` and `z`.
async fn fill(rig: &Rig, megabytes: usize) {
    for number in 0..2 * megabytes {
        rig.write(0, move |txn| {
            txn.put(format!("large{number}"), vec![0; 500_000])
        })
        .await;
    }
    rig.write(0, put_rows("a=1 z=1")).await;
    rig.until_spilled(&[0, 1, 2]).await;
}

async fn ends(rig: &Rig) -> [Option<Bytes>; 2] {
    rig.write(0, |txn| Ok([txn.get("a")?, txn.get("z")?])).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_replaces_whole_tags_with_the_exported_rows_and_heads() {
    let rig = Rig::start().await;
    let client = rig.cluster.client().await;
    rig.write(0, put_rows("a=row b=row")).await;
    rig.write(0, put("b=head")).await;
    client.put(b"plain", "old").await.unwrap();
    let file = export(&client).await.unwrap();
    assert!(!backup::is_empty(&client, Options::default()).await.unwrap());
    // More keys than one request of the import deletes.
    for first in [0, 300] {
        rig.write(0, move |txn| {
            (first..first + 300).try_for_each(|number| txn.put(format!("a{number:0700}"), ""))
        })
        .await;
    }
    rig.write(0, put("a=later c=later")).await;
    client.put(b"plain", "later").await.unwrap();
    let only_tags = |item: Item<'_>| matches!(item, Item::Tag(_));
    let selected =
        backup::import_selected(&client, &file[..], Options::default(), only_tags, |_| {});
    let totals = selected.await.unwrap().totals;
    assert_eq!((totals.tags, totals.keys), (1, 4));
    assert_eq!(rig.contents(0).await, "a=row b=head");
    assert_eq!(client.get(b"plain").await.unwrap().value.unwrap(), "later");
    import(&client, &file).await.unwrap();
    assert_eq!(rig.contents(0).await, "a=row b=head");
    assert_eq!(client.get(b"plain").await.unwrap().value.unwrap(), "old");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_into_an_empty_ring_skips_a_tag_that_is_written_meanwhile() {
    let rig = Rig::start().await;
    let (client, options) = (rig.cluster.client().await, Options::default());
    rig.write(0, put("a=exported")).await;
    let file = export(&client).await.unwrap();
    for (is_written, expected) in [(false, "a=exported"), (true, "b=new")] {
        backup::clear_tag(&client, &rig.tag, options).await.unwrap();
        rig.until_spilled(&[0, 1, 2]).await;
        let empty = backup::EmptyRing::find(&client, options)
            .await
            .unwrap()
            .unwrap();
        if is_written {
            rig.write(0, put("b=new")).await;
        }
        let imported =
            backup::import_into_empty(&client, &file[..], options, &empty, |_| {}, |_| {}).await;
        assert_eq!(
            matches!(imported, Err(BackupError::Skipped(1))),
            is_written,
            "{imported:?}"
        );
        assert_eq!(rig.contents(0).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_into_an_empty_ring_revives_no_tag_whose_tombstones_are_collected() {
    let rig = Rig::start().await;
    let (client, options) = (rig.cluster.client().await, Options::default());
    let clear = async || {
        backup::clear_tag(&client, &rig.tag, options).await.unwrap();
        rig.until_spilled(&[0, 1, 2]).await;
    };
    rig.write(0, put("a=exported")).await;
    let file = export(&client).await.unwrap();
    clear().await;
    let empty = backup::EmptyRing::find(&client, options).await.unwrap();
    rig.write(0, put("b=new")).await;
    clear().await;
    rig.cluster.collect_tombstones(rig.slot).await;

    let empty = empty.unwrap();
    let imported = backup::import_into_empty(&client, &file[..], options, &empty, |_| {}, |_| {});
    let error = imported.await.unwrap_err().to_string();
    assert!(error.contains("grace period"), "{error}");
    assert_eq!(rig.contents(0).await, "");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_partly_imported_tag_refuses_transactions_until_the_import_is_repeated() {
    let mut rig = Rig::start().await;
    let client = rig.cluster.client().await;
    fill(&rig, 1).await;
    rig.write(0, |txn| txn.put("large9", vec![0; 500_000]))
        .await;
    let file = export(&client).await.unwrap();
    rig.write(0, put("a=2 z=2")).await;
    let error = import(&client, &file[..file.len() - 100])
        .await
        .unwrap_err();
    assert!(matches!(error, BackupError::Truncated { .. }), "{error}");
    rig.write_briefly(0, put("a=3")).await;
    rig.fail_over(0, 1);
    rig.cluster.publish();
    let status = rig
        .tags(0)
        .read(&rig.tag, |txn| txn.get("a"))
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    let impatient = Options {
        stall_timeout: super::BRIEF,
        ..Options::default()
    };
    let error = backup::export(&client, Vec::new(), impatient, |_| {})
        .await
        .unwrap_err();
    assert!(error.to_string().contains("partly imported"), "{error}");
    assert!(!backup::is_empty(&client, Options::default()).await.unwrap());
    let notices = &rig.cluster.node(0).node.notices;
    until("the report", || notices.text().is_some()).await;
    assert!(notices.text().unwrap().starts_with("1 tag(s) are partly"));
    let waited = matches!(error, BackupError::Unreadable { .. });
    assert!(waited, "{error}");
    let confirmations = &rig.cluster.node(0).node.metrics.confirm_rounds;
    let before = confirmations.get();
    let repeat = async {
        until("the export's first read", || confirmations.get() > before).await;
        import(&client, &file).await.unwrap();
    };
    let (exported, ()) = tokio::join!(export(&client), repeat);
    assert!(
        exported.unwrap().len() > 1_500_000,
        "the export has the whole tag"
    );
    assert_eq!(notices.text(), None);
    assert_eq!(ends(&rig).await, [Some("1".into()), Some("1".into())]);
    backup::clear_tag(&client, &rig.tag, Options::default())
        .await
        .unwrap();
    assert!(backup::is_empty(&client, Options::default()).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_export_has_a_large_tag_from_one_moment_despite_a_commit_and_a_failover() {
    for (fails_over, expected) in [(false, "1"), (true, "2")] {
        let mut rig = Rig::start().await;
        let client = rig.cluster.client_with(Duration::from_secs(2)).await;
        fill(&rig, 12).await;
        let (writer, mut reader) = tokio::io::duplex(64 << 10);
        let options = Options {
            concurrency: NonZeroUsize::MIN,
            ..Options::default()
        };
        let read = async {
            let mut file = vec![0_u8; 1_000];
            reader.read_exact(&mut file).await.unwrap();
            rig.write(0, put_rows("a=2 z=2")).await;
            until("the spill", || {
                (0..3).all(|node| {
                    rig.row(node, "z")
                        .is_some_and(|row| row.value.unwrap() == "2")
                })
            })
            .await;
            let fail_over = async {
                if fails_over {
                    rig.cluster.kill(0).await;
                    for slot in (0..16).map(annulus_ring::Slot) {
                        rig.cluster.hand_over(slot, &[1, 2, 0]);
                    }
                    rig.cluster.publish();
                }
            };
            // The node's connection closes only once its last response has been read.
            let ((), read) = tokio::join!(fail_over, reader.read_to_end(&mut file));
            read.unwrap();
            file
        };
        let (summary, file) = tokio::join!(backup::export(&client, writer, options, |_| {}), read);
        assert_eq!(summary.unwrap().totals.keys, 27);
        drop(rig);
        let restored = Rig::start().await;
        import(&restored.cluster.client().await, &file)
            .await
            .unwrap();
        assert_eq!(
            ends(&restored).await,
            [Some(expected.into()), Some(expected.into())]
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_by_a_client_that_would_leave_tags_out_is_refused() {
    let rig = Rig::start().await;
    rig.write(0, put("a=1")).await;
    let snapshot = &rig.cluster.snapshot;
    let request = pb::ReadPagesRequest {
        stamp: Some(pb::Stamp {
            ring: snapshot.ring.to_string(),
            generation: 1,
            epoch: 1,
            hops: 1,
        }),
        numbering: Some(wire::numbering(&snapshot.layout)),
        slots: vec![pb::SlotCursor {
            slot: rig.slot.0,
            after: None,
        }],
        ..Default::default()
    };
    let stub = ExportClient::connect(format!("http://{}", rig.cluster.owner_endpoint()));
    let response = stub.await.unwrap().read_pages(request).await.unwrap();
    assert!(format!("{response:?}").contains("HasTags"), "{response:?}");
}
