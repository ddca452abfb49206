//! `weft upgrade verify` with the releases of `testing/fixtures/release-1`, which minisign has signed, and the digests in
//! `weft upgrade status`.

use std::fs;
use std::path::Path;

use sha2::{Digest as _, Sha256};

use crate::common::{binary, cluster, expect_refusal, folder, run};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../testing/fixtures/release-1");

#[test]
#[ignore = ".ci/full slow"]
fn a_release_is_refused_unless_it_is_signed_whole_and_new_enough() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 128);
    let digest = format!("{:x}", Sha256::digest(fs::read(binary()).unwrap()));
    for node in run(&agents, "upgrade status")["nodes"].as_array().unwrap() {
        assert_eq!(node["program_sha256"], digest);
    }

    let release = folder.path().join("release");
    fs::create_dir(&release).unwrap();
    let fixture = |name: &str| fs::read_to_string(Path::new(FIXTURE).join(name)).unwrap();
    let reset = || {
        for name in ["SHA256SUMS", "SHA256SUMS.minisig", "weft.deb", "weft.spdx"] {
            fs::write(release.join(name), fixture(name)).unwrap();
        }
    };
    let verify = |file: &str| format!("upgrade verify {} --keys {FIXTURE}", release.join(file).display());
    reset();
    assert_eq!(run(&agents, &verify("weft.deb"))["max_level"], 99);
    assert_eq!(run(&agents, &verify(""))["files"].as_array().unwrap().len(), 2);
    expect_refusal(
        &agents,
        &format!("{} --level 100", verify("weft.deb")),
        4,
        "too old",
    );
    expect_refusal(
        &agents,
        &format!("{}/other.pub", verify("weft.deb")),
        4,
        "a key that is not in",
    );
    expect_refusal(
        &agents,
        &format!("{}/none", verify("weft.deb")),
        1,
        "no release key is configured",
    );

    let raised = fixture("old.minisig").replace("\"max_level\":6", "\"max_level\":99");
    for (name, text, reason) in [
        ("weft.deb", "other".to_owned(), "is not the file that was signed"),
        (
            "weft.deb",
            fixture("weft.spdx"),
            "is not the file that was signed",
        ),
        ("SHA256SUMS", fixture("SHA256SUMS") + "\n", "has been changed"),
        ("SHA256SUMS.minisig", String::new(), "has been changed"),
        (
            "SHA256SUMS.minisig",
            fixture("old.minisig"),
            "too old: it supports level 6",
        ),
        ("SHA256SUMS.minisig", raised, "has been changed"),
        (
            "SHA256SUMS.minisig",
            fixture("other-product.minisig"),
            "not that of a release of Weft",
        ),
    ] {
        fs::write(release.join(name), text).unwrap();
        for file in ["weft.deb", ""] {
            expect_refusal(&agents, &verify(file), 4, reason);
        }
        reset();
    }
    fs::write(release.join("extra.deb"), "other").unwrap();
    expect_refusal(&agents, &verify(""), 4, "is not part of the release");
    fs::remove_file(release.join("SHA256SUMS.minisig")).unwrap();
    expect_refusal(&agents, &verify("weft.deb"), 4, "unsigned");
}
