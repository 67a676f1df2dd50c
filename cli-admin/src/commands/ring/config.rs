//! `annulus ring config`: prints a ring as a file for `annulus apply`.

use annulus_client::{AdminClient, admin::Read};
use annulus_membership::Mode;
use annulus_proto::v1::RingDetail;
use annulus_ring::RingName;

use crate::{
    commands::{apply::file::RingFile, plan::projection::Projection},
    exit::Result,
    input::Global,
    output::render,
};

pub(super) async fn print(global: &Global, admin: &AdminClient, name: &RingName) -> Result {
    let ring = Projection::read(admin, name).await?;
    let cluster = admin
        .cluster_status_with(Read::Linearizable, RingDetail::Omitted)
        .await?;
    let mut file = RingFile::of(name, &ring);
    file.cluster_id = Some(hex::encode(&cluster.cluster_id));
    // Omit the settings of other kinds of ring.
    file.exclusive = ring.view.exclusive.then_some(true);
    file.external = ring.view.is_external().then_some(true);
    match ring.view.mode() {
        Mode::Durable => {
            (file.warm_up, file.hit_ratio, file.stop_when_isolated) = (None, None, None)
        }
        Mode::Cache => file.safety_window = None,
        Mode::Exclusive => file.stop_when_isolated = None,
        Mode::External => {
            (file.warm_up, file.hit_ratio, file.stop_when_isolated) = (None, None, None);
            (file.safety_window, file.soak) = (None, None);
        }
    }
    render::print(global.output, &file)
}
