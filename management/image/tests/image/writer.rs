//! Writing raw images.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use aws_lc_rs::digest::{SHA256, digest};
use rustix::fs::{CWD, Mode, mkfifoat};
use weft_image::Writer;

use crate::pending_file::PendingFile;
use crate::support::put;

#[test]
fn file_and_pipe_get_the_same_bytes() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");
    let pipe = directory.path().join("pipe");
    mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
    let mut expected = vec![0; 300_000];
    put(&mut expected, 100_000, b"data");
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(fs::read(&pipe).unwrap() == expected));
        for path in [&pipe, &file] {
            let mut writer = Writer::create(path, 300_000, false, false).unwrap();
            writer.write(100_000, b"data").unwrap();
            assert!(writer.write(0, b"early").is_err() && writer.write(300_000, b"late").is_err());
            assert_eq!(
                writer.finish().unwrap(),
                Some(hex::encode(digest(&SHA256, &expected)))
            );
        }
    });
    assert!(fs::read(file).unwrap() == expected);
}

#[test]
fn file_is_sparse_private_and_appears_when_complete() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("x");
    let mut writer = Writer::create(&path, 1 << 40, false, false).unwrap();
    writer.write(1 << 39, b"data").unwrap();
    assert!(!path.exists());
    assert_eq!(writer.finish().unwrap(), None);
    let metadata = path.metadata().unwrap();
    assert_eq!(metadata.len(), 1 << 40);
    assert_eq!(metadata.mode() & 0o777, 0o600);
    assert!(metadata.blocks() < 8192);
    weft_message::assert_says!(Writer::create(&path, 1, false, true).err().unwrap(), "--force");
}

#[test]
fn file_that_appeared_is_replaced_only_on_request() {
    for create in [PendingFile::create, PendingFile::create_hidden] {
        for overwrite in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("x");
            let pending = create(&path, 1).unwrap();
            assert_eq!(pending.file().metadata().unwrap().mode() & 0o777, 0o600);
            drop(create(&path, 1).unwrap());
            fs::write(&path, "other").unwrap();
            assert_eq!(pending.publish(overwrite).is_ok(), overwrite);
            assert_eq!(fs::read(&path).unwrap() == [0], overwrite);
            assert_eq!(directory.path().read_dir().unwrap().count(), 1);
        }
    }
}

#[test]
fn only_leftovers_of_dead_writers_are_removed() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    let live = PendingFile::create_hidden(&path("live"), 1).unwrap();
    let dead = path(".weft-export-abcdef.partial");
    let other = path("other.partial");
    fs::write(&dead, "x").unwrap();
    fs::write(&other, "x").unwrap();
    Writer::create(&path("x"), 1, false, true).unwrap();
    assert!(!dead.exists() && other.exists());
    live.publish(false).unwrap();
}

#[test]
fn a_raw_file_never_gets_the_name_of_another_format() {
    let directory = tempfile::tempdir().unwrap();
    let create = |name: &str| Writer::create(&directory.path().join(name), 512, true, true);
    for name in ["x.qcow2", "X.VMDK", "x.raw.zst", "x.gz", "x.vhd"] {
        weft_message::assert_says!(create(name).err().expect(name), "an export is raw");
    }
    for name in ["x", "x.img", "qcow2", "x.qcow2.raw"] {
        create(name).unwrap();
    }
}
