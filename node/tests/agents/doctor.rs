//! `weft doctor`.

use std::fs;
use std::os::unix::fs::FileExt as _;

use serde_json::Value;
use weft_node::local_cluster::Agents;

use crate::common::{agents, cluster, expect_error, folder, secure_cluster, wait_for_new_agents};
use crate::security::create_credential;

/// Returns the findings. The exit code must follow the verdict, which depends on this machine's speed and limits.
fn doctor(agents: &Agents, arguments: &[&str]) -> Vec<Value> {
    let output = agents.weft(&[&["--json", "doctor"], arguments].concat()).unwrap();
    let diagnosis: Value = serde_json::from_slice(&output.stdout).unwrap();
    let code = ["ok", "warning", "error"]
        .iter()
        .position(|verdict| diagnosis["verdict"] == *verdict);
    assert_eq!(output.status.code(), code.map(|code| code as i32), "{output:?}");
    let findings = diagnosis["findings"].as_array().unwrap().clone();
    assert!(
        findings
            .iter()
            .all(|finding| finding["action"].is_null() == (finding["verdict"] == "ok"))
    );
    findings
}

fn matching<'a>(findings: &'a [Value], check: &str, text: &str) -> Vec<&'a Value> {
    let is_match =
        |finding: &&Value| finding["check"] == check && finding["message"].as_str().unwrap().contains(text);
    findings.iter().filter(is_match).collect()
}

#[test]
fn servers_are_examined_before_init_and_no_drive_changes() {
    let folder = folder();
    let agents = agents(folder.path(), 2, 66);
    let paths = [0, 1].map(|index| agents.list[index].config.drives[0].path.clone());
    let used = fs::File::options().write(true).open(&paths[1]).unwrap();
    used.write_all_at(b"a file system", 0).unwrap();
    let before = paths.each_ref().map(|path| fs::read(path).unwrap());
    wait_for_new_agents(&agents);
    weft_message::assert_says!(
        String::from_utf8_lossy(&agents.weft(&["doctor", "--no-bandwidth"]).unwrap().stdout),
        "on 2 servers",
        "!not examined"
    );

    let findings = doctor(&agents, &[]);
    for check in [
        "kernel",
        "modules",
        "io_uring",
        "open_files",
        "locked_memory",
        "data_dir",
        "clock",
        "latency",
        "bandwidth",
    ] {
        assert_eq!(matching(&findings, check, "").len(), 2, "{check}: {findings:#?}");
    }
    assert_eq!(
        matching(&findings, "port", "takes small and large frames").len(),
        2
    );
    assert_eq!(
        matching(&findings, "drive_sync", "a durable write")[0]["server"],
        "n1"
    );
    assert_eq!(matching(&findings, "drive_sync", "a flush")[0]["server"], "n2");
    let contents = matching(&findings, "drive", "contents");
    assert_eq!(
        [&contents[0]["verdict"], &contents[1]["verdict"]],
        ["ok", "warning"]
    );

    let file = folder.path().join("n1/agent.toml");
    let alone = doctor(&agents, &["--config", file.to_str().unwrap()]);
    assert_eq!(
        matching(&alone, "drive", "is in use").len(),
        1,
        "the agent has locked the drive"
    );
    assert!(paths.each_ref().map(|path| fs::read(path).unwrap()) == before);
    agents
        .weft_ok(&["init", "--name", "c", "--agent", &agents.control_addresses()[0]])
        .unwrap();
}

#[test]
fn a_cluster_is_examined_through_one_agent_and_only_by_an_administrator() {
    let folder = folder();
    let mut agents = secure_cluster(folder.path(), 3, 66);
    let reader = create_credential(&agents, "reader", &["--role", "read-only"]);
    expect_error(
        &agents,
        &format!("--credential {reader} doctor"),
        4,
        &["forbidden", "command=doctor"],
    );
    fs::write(folder.path().join("n2/agent.toml"), "nmae = 1").unwrap();
    agents.kill(2).unwrap();
    let findings = doctor(
        &agents,
        &["--no-bandwidth", "--cluster", &agents.control_addresses()[0]],
    );
    assert_eq!(
        matching(&findings, "configuration", "cannot start")[0]["server"],
        "n2"
    );
    assert_eq!(
        matching(&findings, "agent", "not examined")[0]["verdict"],
        "error"
    );
    assert_eq!(
        matching(&findings, "drive_sync", "a flush").len(),
        2,
        "{findings:#?}"
    );
    assert_eq!(matching(&findings, "latency", "").len(), 2);
    assert!(matching(&findings, "bandwidth", "").is_empty());
}

#[test]
fn a_drive_of_another_cluster_an_open_image_and_a_small_cache_are_findings() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 1, 128);
    agents.kill(0).unwrap();
    let labelled = &agents.list[0].config.drives[0].path;
    let [image, cache, file, data_dir] =
        ["guest.img", "cache.img", "new.toml", "new"].map(|name| folder.path().join(name));
    let guest = fs::File::create(&image).unwrap();
    guest.set_len(128 << 20).unwrap();
    guest.write_all_at(b"a guest's disk", 0).unwrap();
    fs::write(&cache, vec![0; 10 << 20]).unwrap();
    let config = format!(
        "name = 'new'\ndata_dir = {data_dir:?}\n[[drive]]\npath = {labelled:?}\n[[drive]]\npath = {image:?}\n\
         [engine]\nread_cache = {cache:?}"
    );
    fs::write(&file, config).unwrap();

    let findings = doctor(&agents, &["--config", file.to_str().unwrap()]);
    for (text, verdict) in [
        ("has not served under this name", "warning"),
        ("guest.img: it is in use", "error"),
        ("needs at least 64 MiB", "warning"),
    ] {
        let verdicts = Vec::from_iter(
            matching(&findings, "drive", text)
                .iter()
                .map(|found| &found["verdict"]),
        );
        assert_eq!(verdicts, [verdict], "{text}: {findings:#?}");
    }
    assert!(matching(&findings, "drive_sync", "a durable write").is_empty());
}
