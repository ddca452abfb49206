//! The `EraseDrive` call zeroes a removed drive, and nothing else.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use weft_node::local_cluster::Agents;
use weft_proto::grpc::admin::admin_client::AdminClient;
use weft_proto::grpc::admin::{EraseDriveReply, EraseDriveRequest};

use crate::common::{agents, folder, on_host, serves};

/// Not a multiple of a MiB, so that some blocks lie behind the last label.
const DRIVE_BYTES: u64 = (300 << 20) + 8192;

/// Repeats the call until the erasure is done, or returns the agent's message.
fn erase(agents: &Agents, drive_id: u32, path: Option<&Path>) -> Result<EraseDriveReply, String> {
    let request = EraseDriveRequest {
        drive_id,
        path: path.map_or_else(String::new, |path| path.display().to_string()),
    };
    on_host(async {
        let address = format!("http://{}", agents.control_addresses()[0]);
        let mut admin = AdminClient::connect(address).await.unwrap();
        loop {
            match admin.erase_drive(request.clone()).await {
                Ok(reply) if reply.get_ref().done => return Ok(reply.into_inner()),
                Ok(_) => {}
                Err(status) => return Err(status.message().to_owned()),
            }
        }
    })
}

#[test]
fn only_a_removed_drive_with_its_own_label_is_erased() {
    let folder = folder();
    let mut agents = agents(folder.path(), 1, 128);
    agents.form(1).unwrap();
    let control = agents.control_addresses().remove(0);
    let add = |agents: &Agents, path: &Path| {
        let added = agents.weft_json(&[
            "drive",
            "add",
            "--agent",
            &control,
            "--path",
            path.to_str().unwrap(),
        ]);
        u32::try_from(added.unwrap()["drive"].as_u64().unwrap()).unwrap()
    };
    let [path, other] = ["old.img", "other.img"].map(|name| folder.path().join(name));
    for path in [&path, &other] {
        fs::File::create_new(path).unwrap().set_len(DRIVE_BYTES).unwrap();
    }
    let first = add(&agents, &path);
    add(&agents, &other);
    let file = fs::File::options().read(true).write(true).open(&path).unwrap();
    let marks = [1 << 20, 257 << 20, (299 << 20) - 6, DRIVE_BYTES - 6];
    for at in marks {
        file.write_all_at(b"secret", at).unwrap();
    }
    let expect_refusal = |agents: &Agents, drive, path: Option<&Path>, reason: &str| {
        let message = erase(agents, drive, path).unwrap_err();
        weft_message::assert_says!(message, reason);
    };
    let remove = |agents: &Agents, name| {
        agents.weft_ok(&["drive", "remove", name]).unwrap();
    };

    expect_refusal(&agents, first, None, "only a removed drive can be erased");
    expect_refusal(&agents, 99, None, "never had a drive");
    remove(&agents, "n1-old");
    let persisted = agents.list[0].config.data_dir.join("drives.json");
    let is_released = |_: &Agents| !fs::read_to_string(&persisted).unwrap().contains("old.img");
    agents
        .wait_until("the agent releases the drive", is_released)
        .unwrap();
    let second = add(&agents, &path);
    expect_refusal(&agents, first, None, "was added again");

    remove(&agents, "n1-old");
    expect_refusal(
        &agents,
        second,
        Some(&other),
        "another drive, which this agent uses",
    );
    remove(&agents, "n1-other");
    expect_refusal(&agents, second, Some(&other), "the device there is another drive");
    let mut mark = [0; 6];
    file.read_exact_at(&mut mark, marks[0]).unwrap();
    assert_eq!(&mark, b"secret");

    // The agent still knows the path after a restart.
    agents.kill(0).unwrap();
    agents.start(0).unwrap();
    agents
        .wait_until("the agent serves", |agents| serves(agents, "n1"))
        .unwrap();
    expect_refusal(&agents, second, None, "in use by another process");
    drop(file);
    let erased = erase(&agents, second, None).unwrap();
    let file = fs::File::open(&path).unwrap();
    assert_eq!(
        (erased.erased_bytes, erased.total_bytes),
        (DRIVE_BYTES, DRIVE_BYTES)
    );
    let (zeroes, mut block) = (vec![0; 8192], vec![0; 8192]);
    for at in (0..DRIVE_BYTES).step_by(block.len()) {
        file.read_exact_at(&mut block, at).unwrap();
        assert!(block == zeroes, "data is left at {at}");
    }
    assert_eq!(erase(&agents, second, None), Ok(erased));
    expect_refusal(&agents, first, None, "has no label");
}
