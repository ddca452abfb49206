//! `weft volume import` and `weft volume export`.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::process::Stdio;

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::common::{HOSTNQN, attach, cluster, expect_error, expect_refusal, folder, pattern, run};

fn sha256(bytes: &[u8]) -> Value {
    Sha256::digest(bytes)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect::<String>()
        .into()
}

#[test]
#[ignore = ".ci/full slow"]
fn an_image_comes_back_as_it_went_in_through_files_and_pipes() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 192);
    run(&agents, "pool set default --ec 2+1");
    let path = |name: &str| folder.path().join(name).display().to_string();
    let (source, copy) = (path("in.raw"), path("out.raw"));
    let file = fs::File::create(&source).unwrap();
    for (chunk, offset) in [(0, 0), (1, (9 << 20) + 512), (2, (40 << 20) + 1)] {
        file.write_all_at(&pattern(chunk, 1), offset).unwrap();
    }
    let mut image = fs::read(&source).unwrap();
    expect_refusal(
        &agents,
        &format!("volume import {source} a"),
        4,
        "open for writing",
    );
    drop(file);
    let imported = run(&agents, &format!("volume import {source} a"));
    assert_eq!(
        (&imported["sha256"], &imported["bytes"]),
        (&sha256(&image), &json!(41 << 20))
    );

    // From a pipe the volume grows as the data arrives.
    let mut command = agents.command(&["volume", "import", "-", "b"]);
    let mut child = command
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(&image[..1 << 20]).unwrap();
    let refusal = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
    weft_message::assert_says!(refusal, "--length or --checksum");
    let mut command = agents.command(&["volume", "import", "-", "b", "--force"]);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(&image).unwrap();
    assert!(child.wait().unwrap().success());

    image.resize(41 << 20, 0);
    let exported = run(&agents, &format!("volume export a {copy}"));
    assert_eq!(exported["sha256"], sha256(&image));
    assert_eq!(
        exported["data_checksum"].as_str().unwrap(),
        imported["data_checksum"]
    );
    assert!(fs::read(&copy).unwrap() == image);
    assert!(
        fs::metadata(&copy).unwrap().blocks() * 512 < 4 << 20,
        "zeroes are holes"
    );
    attach(&agents, "b");
    for output in ["-", "/dev/stdout"] {
        assert!(agents.weft(&["volume", "export", "b", output]).unwrap().stdout == image);
    }
    assert_eq!(
        run(&agents, "snapshot list"),
        json!([]),
        "the temporary snapshot is gone"
    );
    run(&agents, "snapshot create a s");
    run(&agents, "volume clone a@s c");
    assert!(agents.weft(&["volume", "export", "c", "-"]).unwrap().stdout == image);

    fs::write(path("disk.qcow2"), b"QFI\xfb\0\0\0\x03").unwrap();
    fs::write(path("empty"), b"").unwrap();
    // A qcow2 header for 40 TiB, in a gzip stream whose end is missing. So only an early refusal names the size.
    let mut packed = b"\x1f\x8b\x08\0\0\0\0\0\0\0\0\0\x04\xff\xfbQFI\xfb\0\0\0\x02".to_vec();
    packed.extend([0, 16, 40 << 40, 1 << 20, 1 << 16].map(u64::to_be_bytes).concat());
    packed.resize(15 + 1024, 0);
    let huge = path("huge.qcow2.gz");
    fs::write(&huge, packed).unwrap();
    for (line, code, text) in [
        (format!("volume export a {copy}"), 1, "--force"),
        (
            format!("volume export a {}", path("x.qcow2")),
            1,
            "an export is raw",
        ),
        (
            format!(
                "volume export a {} --force",
                agents.list[0].config.drives[0].path.display()
            ),
            4,
            "in use",
        ),
        (format!("volume export a@t {copy}"), 3, "a@t"),
        (format!("volume export a {}", path("none/x")), 1, "none/x"),
        (format!("volume import {source} a"), 4, "exists"),
        (format!("volume import {source} d --size 8MiB"), 4, "41 MiB"),
        (
            format!("volume import {huge} d --size 1GiB"),
            4,
            "less than the image's 40 TiB",
        ),
        (format!("volume import {huge} d"), 4, "exceeds the maximum size"),
        (format!("volume import {huge} d --pool absent"), 3, "absent"),
        (format!("volume import {} d", path("none")), 1, "none"),
        (
            format!("volume import {} d", path("disk.qcow2")),
            4,
            "is truncated",
        ),
        (format!("volume import {} d", path("empty")), 4, "is empty"),
    ] {
        expect_refusal(&agents, &line, code, text);
    }
    assert_eq!(run(&agents, "volume list").as_array().unwrap().len(), 3);

    // A killed import leaves nothing under the name that was asked for, and does not block the next one.
    let mut command = agents.command(&["volume", "import", "-", "d", "--force"]);
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.as_mut().unwrap().write_all(&image).unwrap();
    expect_error(
        &agents,
        &format!("volume attach d.importing --host {HOSTNQN}"),
        4,
        &["not_allowed"],
    );
    child.kill().unwrap();
    child.wait().unwrap();
    expect_refusal(&agents, "volume show d", 3, "d.importing");
    run(&agents, &format!("volume import {source} d"));
    assert_eq!(run(&agents, "volume list").as_array().unwrap().len(), 4);
}
