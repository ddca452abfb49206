//! What volumes tell hosts about themselves.

use weft_initiator::Controller;
use weft_initiator::qpair::Payload;
use weft_proto::nvme::command::Cns;
use weft_proto::nvme::command::submit::identify;

use crate::common::{cluster, connect_by, folder, on_host, path_options, volume_with};

#[test]
fn no_path_of_a_volume_advertises_fused_compare_and_write() {
    let directory = folder();
    let agents = cluster(directory.path(), 3, 256);
    let subnqn = volume_with(&agents, "v", "16MiB", "2+1");
    on_host(async {
        for agent in &agents.list {
            // Waits until this node presents the volume.
            drop(connect_by(vec![agent.config.nvme_listen], &subnqn).await);
            let options = path_options(agent.config.nvme_listen, &subnqn);
            let controller = Controller::connect(options).await.unwrap();
            let payload = Payload::In(4096);
            let identity = controller
                .admin("Identify", identify(Cns::CONTROLLER, 0), payload)
                .await
                .unwrap();
            // FUSES is at byte 522.
            assert_eq!(identity.data[522], 0);
        }
    });
}
