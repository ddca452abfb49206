//! What a Kubernetes node proves when nobody has configured anything.

use std::fs;

use weft_csi::proto::Mode;
use weft_initiator::Controller;

use super::{Driver, capability, new_volume};
use crate::common::{self, folder, on_host, path_options, pattern, run};

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn neither_the_name_of_a_node_nor_what_kubernetes_stores_opens_its_volumes() {
    let folder = folder();
    let agents = common::secure_cluster(folder.path(), 3, 128);
    let start = |credential: &str| {
        let file = folder.path().join(credential);
        run(
            &agents,
            &format!(
                "credential create {credential} --role volume-operator --pool default --out {}",
                file.display()
            ),
        );
        Driver::start_with(&agents, folder.path(), "one", |command| {
            command.env("WEFT_CREDENTIAL", file);
        })
    };
    let ext4 = capability("ext4", Mode::SingleNodeWriter);
    on_host(async {
        let node = start("first");
        for name in ["v", "w"] {
            node.controller()
                .create_volume(new_volume(name, 32, ""))
                .await
                .unwrap();
        }
        let pod = node.mount("v", &ext4, &[]).await;
        fs::write(pod.join("file"), &pattern(1, 1)[..]).unwrap();
        let context = node.attach("v", &ext4, &[]).await.unwrap();
        assert!(!format!("{context:?}").contains("DHHC-1"), "{context:?}");
        assert_eq!(run(&agents, "host list")[0]["proof"], "secret");
        for guess in ["nqn.2026-11.io.weft:csi:one".to_owned(), node.id().await] {
            let mut options = path_options(
                agents.list[0].config.nvme_listen,
                &context["subnqn"].parse().unwrap(),
            );
            options.host.hostnqn = guess.parse().unwrap();
            assert!(Controller::connect(options).await.is_err(), "{guess}");
        }

        // The chart's operator replaces the driver's credential when a pool is added.
        drop(node);
        let node = start("second");
        run(&agents, "credential revoke first");
        node.mount("w", &ext4, &[]).await;
        assert!(pattern(1, 1) == fs::read(node.mount("v", &ext4, &[]).await.join("file")).unwrap());
        for name in ["v", "w"] {
            node.unmount(name).await;
        }
        assert_eq!(run(&agents, "host secret list"), serde_json::json!([]));
    });
}
