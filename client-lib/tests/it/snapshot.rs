//! `Client::snapshot` gives all parts of one epoch.

use annulus_client::{
    ring::{NodeId, Placement, Strategy, Token},
    v1,
};
use annulus_proto::snapshot::encode;

use crate::{
    rings::ring,
    stub::{Event, Stub, at_epoch, builder},
};

/// A ring in which node `a` has one token, which equals the epoch.
fn with_token(epoch: u64) -> v1::SnapshotBytes {
    let mut placement = Placement::default();
    placement.strategy = Strategy::Tokens { count: 1 };
    placement.tokens = [(NodeId::new("a").unwrap(), vec![Token(epoch)])].into();
    encode(&ring(epoch), &placement).message()
}

#[tokio::test]
async fn a_snapshot_keeps_the_checksum_members_and_tokens_of_its_epoch() {
    let stub = Stub::start(|_, _| vec![Event::Full(with_token(1))]).await;
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    assert!(client.snapshot().is_none());
    at_epoch(&client, 1).await;
    let old = client.snapshot().unwrap();
    stub.send(Event::Full(with_token(3)));
    at_epoch(&client, 3).await;

    for (epoch, snapshot) in [(1, old), (3, client.snapshot().unwrap())] {
        assert_eq!(snapshot.epoch().0, epoch);
        assert_eq!(snapshot.table().epoch().0, epoch);
        assert_eq!(snapshot.checksum().0[..], with_token(epoch).checksum);
        assert_eq!(snapshot.members(), ring(epoch).members);
        assert_eq!(*snapshot.bytes(), with_token(epoch));
        let tokens = snapshot.placement().unwrap().tokens;
        assert_eq!(tokens[&NodeId::new("a").unwrap()], [Token(epoch)]);
    }
}
