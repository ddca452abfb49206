//! Moving into Weft and out again, as the manual says.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Output, Stdio};

use weft_node::local_cluster::Agents;

use super::restores::{disk, exported};
use super::{expect, json};
use crate::common::{cluster, folder};

const CEPH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../testing/fixtures/rbd-diff");

#[test]
fn the_manual_leads_in_from_ceph_and_lvm_and_out_again() {
    let page = include_str!("../../../../docs/operating/moving.md");
    let directory = folder();
    let agents = cluster(directory.path(), 3, 128);
    let top = directory.path().display().to_string();
    let mut commands = page.lines().filter_map(|line| line.strip_prefix("$ weft "));
    let mut next = || {
        let line = commands.next().unwrap();
        line.replace("/var/tmp", &top).replace("/dev/vg0", &top)
    };
    let file = |name: &str| directory.path().join(name);
    let of_ceph = |name: &str| fs::read(Path::new(CEPH).join(name)).unwrap();
    let hash = |image: &[u8]| {
        String::from_iter(
            <sha2::Sha256 as sha2::Digest>::digest(image)
                .iter()
                .map(|byte| format!("{byte:02x}")),
        )
    };
    let sums = String::from_utf8(of_ceph("SHA256SUMS")).unwrap();
    let is_image = |volume: &str, snapshot: &str| {
        let image = exported(&agents, &format!("volume export {volume}"));
        sums.contains(&format!("{}  {snapshot}", hash(&image)))
    };

    fs::write(file("vm1-1.diff"), of_ceph("1.diff")).unwrap();
    expect(
        &agents,
        &format!("volume import {top}/vm1-1.diff vm1"),
        4,
        "rbd export-diff",
    );
    expect(&agents, &next(), 0, "up to snapshot move1");
    assert!(is_image("vm1", "move1"));
    let second = next();
    let changes = of_ceph("2.diff");
    fs::write(file("vm1-2.diff"), &changes[..changes.len() - 1]).unwrap();
    expect(&agents, &second, 4, "is truncated");
    expect(&agents, "volume show vm1", 0, "unfinished");
    fs::write(file("vm1-2.diff"), changes).unwrap();
    expect(&agents, &second, 0, "since snapshot move1");
    assert!(is_image("vm1", "move2") && is_image("vm1@move2", "move2"));
    expect(&agents, &second, 4, "seem to be imported");
    expect(&agents, "snapshot delete vm1@move2", 0, "");
    expect(&agents, &second, 4, "has been written since");

    let mut data = disk(3, 1);
    fs::write(file("vm2-move"), &data).unwrap();
    expect(&agents, &next(), 0, "imported");
    data[1 << 20..2 << 20].fill(0);
    data[77] ^= 1;
    fs::write(file("vm2"), &data).unwrap();
    assert_eq!(
        json(&agents, &next())["update"]["written_bytes"],
        (1 << 20) + 4096
    );

    expect(&agents, &next(), 0, "out1");
    expect(&agents, &next(), 0, "all data");
    data[2 << 20..(2 << 20) + 8192].fill(0);
    data[(1 << 20) + 5] = 1;
    fs::write(file("vm2"), &data).unwrap();
    expect(&agents, &format!("volume import {top}/vm2 vm2 --update"), 0, "");
    expect(&agents, &next(), 0, "out2");
    expect(&agents, &next(), 0, "since snapshot out1");
    assert!(file("vm2-2.diff").metadata().unwrap().len() < 4300);
    for number in [1, 2] {
        expect(
            &agents,
            &format!("volume import {top}/vm2-{number}.diff back --diff"),
            0,
            "",
        );
    }
    assert!(exported(&agents, "volume export back") == data);
    fs::write(file("vm2-back"), []).unwrap();
    expect(&agents, &next(), 0, "exported");
    assert!(fs::read(file("vm2-back")).unwrap() == data);
    assert_eq!(commands.next(), None);
}

/// Returns a stream that changes no block, and gives the disk a size of `bytes`.
fn resizing_stream(from: &str, to: &str, bytes: u64) -> Vec<u8> {
    let name =
        |tag: u8, name: &str| [&[tag][..], &(name.len() as u32).to_le_bytes(), name.as_bytes()].concat();
    let size = [&b"s"[..], &bytes.to_le_bytes(), b"e"].concat();
    [b"rbd diff v1\n".to_vec(), name(b'f', from), name(b't', to), size].concat()
}

#[test]
fn a_disk_may_shrink_within_its_last_block_with_data_and_no_further() {
    let directory = folder();
    let agents = cluster(directory.path(), 3, 128);
    let file = directory.path().join("input");
    let mut data = vec![7; 8192];
    fs::write(&file, &data).unwrap();
    expect(&agents, &format!("volume import {} v", file.display()), 0, "");
    expect(&agents, "snapshot create v@a", 0, "");
    let import = format!("volume import {} v --diff", file.display());
    fs::write(&file, resizing_stream("a", "b", 4096)).unwrap();
    expect(&agents, &import, 4, "has shrunk");
    fs::write(&file, resizing_stream("a", "b", 4608)).unwrap();
    expect(&agents, &import, 0, "since snapshot a");
    data.truncate(4608);
    data.resize(1 << 20, 0);
    assert!(exported(&agents, "volume export v@b") == data);
}

/// Runs `command` on `input`, whose last byte arrives after the volume v is closed and the `others` have run.
fn update_beside(agents: &Agents, command: &str, input: &[u8], others: &[&str]) -> Output {
    let mut command = agents.command(&super::words(command));
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut update = command.spawn().unwrap();
    let mut pipe = update.stdin.take().unwrap();
    let (early, late) = input.split_at(input.len() - 1);
    pipe.write_all(early).unwrap();
    let is_closed = |agents: &Agents| {
        agents
            .weft_ok(&["volume", "show", "v"])
            .unwrap()
            .contains("unfinished")
    };
    agents.wait_until("the update has begun", is_closed).unwrap();
    for other in others {
        expect(agents, other, 0, "");
    }
    // An update that was taken over may have ended.
    _ = pipe.write_all(late);
    drop(pipe);
    update.wait_with_output().unwrap()
}

#[test]
#[ignore = ".ci/full slow"]
fn an_update_meets_a_resize_a_revert_and_a_rename() {
    let directory = folder();
    let agents = cluster(directory.path(), 3, 256);
    expect(&agents, "volume create v --size 1MiB", 0, "");
    let update = "volume import - v --update --force";
    let mut data = disk(34, 1);
    let resized = update_beside(&agents, update, &data, &["volume resize v --size 40MiB"]);
    assert!(resized.status.success(), "{resized:?}");
    data.resize(40 << 20, 0);
    assert!(exported(&agents, "volume export v") == data);

    expect(&agents, "snapshot create v@a", 0, "");
    let reverted = update_beside(&agents, update, &disk(34, 2), &["snapshot revert v@a"]);
    weft_message::assert_says!(String::from_utf8(reverted.stderr).unwrap(), "taken volume v over");
    assert!(exported(&agents, "volume export v") == data);

    let mut stream = resizing_stream("a", "b", 40 << 20);
    stream.pop();
    stream.extend([&b"z"[..], &0_u64.to_le_bytes(), &4096_u64.to_le_bytes(), b"e"].concat());
    let others = ["volume rename v w", "volume create v --size 1MiB"];
    let renamed = update_beside(&agents, "volume import - v --diff", &stream, &others);
    assert!(renamed.status.success(), "{renamed:?}");
    data[..4096].fill(0);
    assert!(exported(&agents, "volume export w@b") == data);
    assert_eq!(json(&agents, "snapshot list v"), serde_json::json!([]));
}
