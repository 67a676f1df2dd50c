//! An agent sends each replica's progress only once on a stream, so the leader must get back what it discards.

use annulus_proto::v1;
use annulus_test_doubles::servers::{Agent, Cluster, DEADLINE, fresh_id, hello, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_progress_was_discarded_is_disconnected_once_it_has_adopted_the_conversion() {
    let cluster = Cluster::paced(10).await;
    let members = cluster.founded().await;
    let double = v1::ConvertRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        double: true,
        ..v1::ConvertRequest::default()
    };
    let leader = cluster.leader().await;
    let accepted = within("convert", cluster.admin(leader).convert_ring(double)).await;
    accepted.expect("the conversion is accepted");
    let converted = |views: &[(u64, v1::View)]| views.last().map(|(_, view)| view.converted_epoch);
    let heard = members[0]
        .wait("the conversion", |heard| converted(&heard.views) > Some(0))
        .await;
    let ack = v1::Report {
        adopted_epoch: converted(&heard.views).unwrap(),
        ..v1::Report::default()
    };

    let servers = [cluster.endpoint(leader)];
    let mut idle = Agent::scripted(&servers, hello("d")).await;
    idle.send_report(v1::Report::default()).await;
    idle.send_report(ack.clone()).await;

    let mut busy = Agent::scripted(&servers, hello("e")).await;
    let progress = v1::Report {
        slots: vec![v1::SlotReport::default()],
        ..v1::Report::default()
    };
    // The stream must stay open for now, or the next full report would be discarded too.
    busy.send_report(progress).await;
    let is_read = busy.try_report(ack, DEADLINE).await;
    assert!(!is_read, "the stream stayed open");
    assert_eq!(busy.wait("now", |_| true).await.refused, None);
}
