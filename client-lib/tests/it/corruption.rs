//! Corrupt snapshots on a watch stream.

use std::time::{Duration, Instant};

use annulus_proto::v1;
use annulus_ring::{Epoch, Snapshot};
use prost::Message as _;

use crate::{
    rings::{bytes, chained, damaged, reseal, ring, seal},
    stub::{Event, Stub, at_epoch, builder, until},
};

#[tokio::test]
async fn corrupt_snapshot_is_rejected_counted_and_requested_again() {
    for (name, damage, word) in damaged(2) {
        // The first stream sends a good snapshot, then a corrupt one. The test repairs it on the second
        // stream.
        let stub = Stub::start(move |_, count| match count {
            0 => vec![Event::Full(bytes(1)), Event::Full(damage.clone())],
            _ => vec![],
        })
        .await;
        let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
        until(name, || client.status().refused_count == 1).await;
        let status = client.status();
        let error = status.last_error.unwrap();
        assert!(error.contains(word), "{name}: {error}");
        assert!(error.contains(&stub.endpoint()), "{name}: {error}");
        assert_eq!(status.epoch, Some(Epoch(1)), "{name}");
        let kept = client.lookup(b"key").unwrap();
        assert!(
            kept.members().all(|member| member.zone.as_str() == "z1"),
            "{name}"
        );

        until("asked again", || stub.requests().len() == 2).await;
        let have = stub.requests()[1].have.clone().unwrap();
        assert_eq!(
            (have.epoch, have.checksum),
            (1, bytes(1).checksum),
            "{name}"
        );
        until("the stream is there", || client.status().connect_count == 2).await;
        stub.send(Event::Full(bytes(2)));
        at_epoch(&client, 2).await;
    }
}

#[tokio::test]
async fn client_backs_off_from_a_server_that_sends_only_corrupt_snapshots() {
    let (_, damage, _) = damaged(1).remove(0);
    let stub = Stub::start(move |_, _| vec![Event::Full(damage.clone())]).await;
    let begun = Instant::now();
    let client = builder([&*stub.endpoint()])
        .backoff(Duration::from_millis(20), Duration::from_secs(60))
        .seed(3)
        .connect_lazy()
        .unwrap();
    until("eight refusals", || client.status().refused_count == 8).await;
    // With this seed the delays total over 400 ms. Without exponential growth they would total at most 8
    // x 20 ms.
    assert!(
        begun.elapsed() > Duration::from_millis(400),
        "{:?}",
        begun.elapsed()
    );
    assert!(client.lookup(b"key").is_err());
}

#[tokio::test]
async fn empty_ring_replaces_a_populated_one_only_if_newer() {
    let empty = |epoch: u64| {
        let mut snapshot = chained(epoch);
        snapshot.members.clear();
        for slot in snapshot.layout.slots.slots() {
            snapshot.layout.slots.set(slot, &[]);
        }
        snapshot
    };
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(2))]).await;
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    at_epoch(&client, 2).await;
    stub.send(Event::Full(seal(&empty(1))));
    until("an older empty ring is passed over", || {
        client.status().ignored_count == 1
    })
    .await;
    assert!(client.lookup(b"key").is_ok());
    stub.send(Event::Full(seal(&empty(3))));
    at_epoch(&client, 3).await;
    let error = client.lookup(b"key").unwrap_err();
    assert!(
        error.to_string().starts_with("no node owns slot"),
        "{error}"
    );
    let next: Snapshot = Snapshot {
        previous_checksum: client.held().unwrap().checksum,
        ..ring(4)
    };
    stub.send(Event::Full(seal(&next)));
    at_epoch(&client, 4).await;
    assert!(client.lookup(b"key").is_ok());
}

/// Feeds the client snapshots that a later version might write.
#[tokio::test]
async fn unknown_snapshot_fields_are_accepted_but_unknown_values_are_rejected() {
    // Unknown fields in the header and in a member are accepted, and the checksum covers them.
    let mut wider = bytes(2);
    for section in [0, 1] {
        let mut bytes = wider.sections[section].to_vec();
        // Field 1000, two bytes long.
        bytes.extend([0xc2, 0x3e, 2, b'h', b'i']);
        wider.sections[section] = bytes.into();
    }
    let wider = reseal(wider);
    let header = |change: fn(&mut v1::SnapshotHeader)| {
        let mut message = bytes(2);
        let mut header = v1::SnapshotHeader::decode(message.sections[0].clone()).unwrap();
        change(&mut header);
        message.sections[0] = header.encode_to_vec().into();
        reseal(message)
    };
    let mut sleepy = bytes(2);
    let mut member = v1::MemberSection::decode(sleepy.sections[1].clone()).unwrap();
    member.state = 99;
    sleepy.sections[1] = member.encode_to_vec().into();
    let cases = [
        ("more fields", wider, None),
        (
            "another hash",
            header(|header| header.hash = "xxh9-128".to_owned()),
            Some("xxh9-128"),
        ),
        (
            "another layout",
            header(|header| header.layout = 9),
            Some("layout"),
        ),
        // The member is in a replica set, and this version cannot tell whether its state serves reads.
        ("another state", reseal(sleepy), Some("state")),
    ];
    for (what, message, refused) in cases {
        let stub = Stub::start(move |_, count| match count {
            0 => vec![Event::Full(bytes(1)), Event::Full(message.clone())],
            _ => vec![],
        })
        .await;
        let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
        match refused {
            None => at_epoch(&client, 2).await,
            Some(word) => {
                until(what, || client.status().refused_count == 1).await;
                let error = client.status().last_error.unwrap();
                assert!(error.contains(word), "{what}: {error}");
                assert_eq!(client.held().unwrap().epoch, Epoch(1), "{what}");
            }
        }
        assert!(client.lookup(b"key").is_ok(), "{what}");
    }
}
