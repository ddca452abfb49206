//! The agent as a service: `weft setup`, what it tells systemd, its allocator, and `weft top`.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::Stdio;

use crate::common::{self, IO_TIMEOUT, expect_refusal, folder, run};

#[test]
fn a_server_that_was_set_up_notifies_systemd_and_has_a_heap_without_huge_pages() {
    let folder = folder();
    let mut agents = common::agents(folder.path(), 1, 512);
    // Its address is free for the agent of this test.
    agents.kill(0).unwrap();
    let (own, file) = (
        agents.list[0].config.clone(),
        folder.path().join("etc/agent.toml"),
    );
    let setup = format!(
        "setup --no-start --name s1 --address {} --config {} --data-dir {} --drive ",
        own.control_listen.ip(),
        file.display(),
        folder.path().join("data").display()
    );
    expect_refusal(
        &agents,
        &format!("{setup}/no/such/drive"),
        1,
        "drive /no/such/drive: No such file",
    );
    assert!(!file.exists());
    let setup = format!("{setup}{}", own.drives[0].path.display());
    (0..2).for_each(|_| drop(run(&agents, &setup)));
    expect_refusal(&agents, &format!("{setup} --rack other"), 1, "exists and differs");

    let socket = UnixDatagram::bind(folder.path().join("notify")).unwrap();
    socket.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    let mut command = agents.command(&["agent", "--exit-with-stdin", "--config", file.to_str().unwrap()]);
    command
        .env("NOTIFY_SOCKET", folder.path().join("notify"))
        .env("WATCHDOG_USEC", "2000000");
    let mut agent = command
        .stdin(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let receive = || {
        let mut message = [0; 64];
        let length = socket.recv(&mut message).unwrap();
        String::from_utf8_lossy(&message[..length]).into_owned()
    };
    assert_eq!(
        [receive(), receive(), receive()],
        ["READY=1", "WATCHDOG=1", "WATCHDOG=1"]
    );

    let process = |name: &str| fs::read_to_string(format!("/proc/{}/{name}", agent.id())).unwrap();
    let huge_pages = |status: String| {
        status
            .lines()
            .find(|line| line.starts_with("THP_enabled"))
            .map(str::to_owned)
    };
    // Not this process: it may have linked the allocator, which turns huge pages off until `weft_node::main` runs.
    let parent = format!("/proc/{}/status", std::os::unix::process::parent_id());
    assert_eq!(
        huge_pages(process("status")),
        huge_pages(fs::read_to_string(parent).unwrap())
    );
    assert!(
        !process("smaps")
            .lines()
            .any(|line| line.starts_with("VmFlags") && line.contains(" hg"))
    );

    run(
        &agents,
        &format!("init --name t --voters 1 --agent {}", own.control_listen),
    );
    let top = agents
        .weft_ok(&["top", "--count", "2", "--interval", "1s"])
        .unwrap();
    assert_eq!(
        top.lines().filter(|line| line.starts_with("s1 ")).count(),
        2,
        "{top}"
    );
    assert_eq!(run(&agents, "top --count 1")["nodes"][0]["name"], "s1");
    drop(agent.stdin.take());
    assert!(agent.wait().unwrap().success());
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn a_mounted_volume_keeps_its_files_through_the_death_of_its_owner() {
    let folder = folder();
    let mut agents = common::cluster(folder.path(), 3, 512);
    run(&agents, "volume create v --size 64MiB --ec 2+1");
    let (directory, state) = (folder.path().join("mnt"), folder.path().join("state"));
    let line = |verb: &str| {
        format!(
            "volume {verb} v {} --attach fuse --state-dir {}",
            directory.display(),
            state.display()
        )
    };
    expect_refusal(&agents, &line("mount"), 1, "create one with --mkfs");
    assert_eq!(run(&agents, "host list"), serde_json::json!([]));
    (0..2).for_each(|_| drop(run(&agents, &(line("mount") + " --mkfs ext4"))));
    fs::write(directory.join("before"), &common::pattern(1, 1)[..]).unwrap();
    agents.kill(agents.owner("v").unwrap()).unwrap();
    fs::write(directory.join("after"), &common::pattern(2, 1)[..]).unwrap();
    let open = fs::File::open(directory.join("after")).unwrap();
    open.sync_all().unwrap();
    expect_refusal(&agents, &line("unmount"), 1, "busy");
    drop(open);
    run(&agents, &line("unmount"));
    assert!(!directory.join("before").exists());

    run(&agents, &(line("mount") + " --mkfs xfs"));
    let files = ["before", "after"].map(|name| fs::read(directory.join(name)).unwrap());
    run(&agents, &line("unmount"));
    assert!(common::pattern(1, 1) == files[0] && common::pattern(2, 1) == files[1]);
    let left = fs::read_dir(&state)
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    assert_eq!(Vec::from_iter(left), ["boot-key"]);
    common::attach(&agents, "v");
    expect_refusal(&agents, &line("mount"), 4, "is in use by");
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn each_boot_mounts_under_another_name_so_that_a_clone_fences_its_original() {
    for cluster in [common::cluster, common::secure_cluster] {
        let folder = folder();
        let agents = cluster(folder.path(), 3, 128);
        run(&agents, "volume create v --size 16MiB --ec 2+1");
        let top = folder.path().display();
        let line = |verb: &str, boot: &str| {
            format!("volume {verb} v {top}/mnt --attach fuse --state-dir {top}/{boot}")
        };
        let original = run(&agents, &(line("mount", "first") + " --mkfs ext4"))["host"].take();
        run(&agents, &line("unmount", "first"));
        // The original has its access, and is not connected at the moment.
        let name = original.as_str().unwrap();
        run(
            &agents,
            &format!("volume attach v --host {name} --no-authentication"),
        );
        let clone = run(&agents, &line("mount", "second"))["host"].take();
        let allowed = run(&agents, "volume show v")["info"]["allowed_hosts"].take();
        run(&agents, &line("unmount", "second"));
        assert_ne!(clone, original);
        assert_eq!(allowed, serde_json::json!([clone]));
    }
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn a_new_mount_uses_the_name_and_the_secret_that_an_administrator_has_given_its_machine() {
    let folder = folder();
    let agents = common::secure_cluster(folder.path(), 1, 128);
    run(&agents, "volume create v --size 16MiB --ec 1+0 --no-redundancy");
    let top = folder.path().display();
    let line = |verb: &str| format!("volume {verb} v {top}/mnt --attach fuse --state-dir {top}/state");
    let keyed = run(&agents, &line("mount --mkfs ext4"))["host"].take();
    let keyed: weft_proto::nqn::Nqn = keyed.as_str().unwrap().parse().unwrap();
    run(&agents, &line("unmount"));
    let plain = keyed.plain();
    assert_ne!(plain, keyed);

    // The map of the volume lacks this host, because the host is not attached.
    let given = run(&agents, &format!("host secret generate {plain}"));
    let mounted = run(&agents, &line("mount"));
    let required = run(
        &agents,
        &format!("host secret show {}", mounted["host"].as_str().unwrap()),
    );
    run(&agents, &line("unmount"));
    assert_eq!(mounted["host"], plain.as_str());
    assert_eq!(required["secrets"], given["secrets"]);
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn a_detached_mount_gets_no_access_again_and_leaves_its_clone_attached() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 128);
    run(&agents, "volume create v --size 16MiB --ec 2+1");
    let top = folder.path().display();
    let line = |verb: &str| format!("volume {verb} v {top}/mnt --attach fuse --state-dir {top}/state");
    let hosts = || run(&agents, "volume show v")["info"]["allowed_hosts"].take();
    let own = run(&agents, &line("mount --mkfs ext4"))["host"].take();
    let own: weft_proto::nqn::Nqn = own.as_str().unwrap().parse().unwrap();
    run(&agents, &format!("volume detach v --host {own}"));
    expect_refusal(&agents, &line("mount"), 4, "may be outdated");
    assert_eq!(hosts(), serde_json::json!([]));

    let clone = own.plain().with_key(b"another boot", ":open").unwrap().public();
    run(&agents, &format!("volume attach v --host {clone}"));
    expect_refusal(&agents, &line("mount"), 4, "may be outdated");
    expect_refusal(&agents, &line("unmount"), 1, "--force");
    run(&agents, &line("unmount --force"));
    assert_eq!(hosts(), serde_json::json!([clone]));
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn a_cluster_that_is_shut_down_refuses_a_mount() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 128);
    run(&agents, "volume create v --size 16MiB --ec 2+1");
    run(&agents, "cluster shutdown");
    let top = folder.path().display();
    let mount = format!("volume mount v {top}/mnt --attach fuse --state-dir {top}/state --mkfs ext4");
    expect_refusal(&agents, &mount, 4, "the cluster is shut down");
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn an_unmount_reports_the_cached_writes_that_a_full_pool_has_refused() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 96);
    run(&agents, "volume create v --size 256MiB --ec 1+2");
    let top = folder.path().display();
    let line = |verb: &str| format!("volume {verb} v {top}/mnt --attach fuse --state-dir {top}/state");
    run(&agents, &line("mount --mkfs ext4"));
    // The program may or may not learn of the failure, and does not sync.
    let _ = fs::write(folder.path().join("mnt/file"), vec![7; 128 << 20]);
    expect_refusal(&agents, &line("unmount"), 1, "WRITES WERE LOST");
    assert!(!folder.path().join("mnt/lost+found").exists());
    expect_refusal(&agents, &line("mount"), 4, "--unlabel lost-writes");
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn a_mount_is_known_by_its_volume_and_not_by_a_name() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 512);
    let top = folder.path().display();
    let line = |verb: &str, volume: &str, place: &str, state: &str| {
        format!("volume {verb} {volume} {top}/{place} --attach fuse --state-dir {top}/{state}")
    };
    for volume in ["db", "new"] {
        run(&agents, &format!("volume create {volume} --size 16MiB --ec 2+1"));
        run(
            &agents,
            &(line("mount", volume, volume, "state") + " --mkfs ext4"),
        );
        fs::write(folder.path().join(volume).join("file"), volume).unwrap();
    }
    expect_refusal(
        &agents,
        &line("mount", "db", "second", "other"),
        1,
        "another --state-dir",
    );
    expect_refusal(
        &agents,
        &line("unmount", "db", "db", "other"),
        1,
        "another --state-dir",
    );
    expect_refusal(
        &agents,
        &(line("mount", "db", "db", "state") + " -o ro"),
        1,
        "with other options",
    );
    expect_refusal(
        &agents,
        &format!("volume attach db --vfio-user {top}/guest"),
        4,
        "volume db is in use by nqn.2026-11.io.weft:host:",
    );

    run(&agents, "volume rename db old");
    run(&agents, "volume rename new db");
    let hosts = |volume| {
        run(&agents, &format!("volume show {volume}"))["info"]["allowed_hosts"]
            .as_array()
            .unwrap()
            .len()
    };
    run(&agents, &line("mount", "old", "db", "state"));
    run(&agents, &line("unmount", "db", "new", "state"));
    assert_eq!([hosts("old"), hosts("db")], [1, 0]);
    // By its former name, which the other volume has now.
    run(&agents, &line("unmount", "db", "db", "state"));
    assert_eq!(hosts("old"), 0);
    for (volume, contents) in [("old", "db"), ("db", "new")] {
        run(&agents, &line("mount", volume, "again", "state"));
        let read = fs::read_to_string(folder.path().join("again/file"));
        run(&agents, &line("unmount", volume, "again", "state"));
        assert_eq!(read.unwrap(), contents);
    }

    let racing = ["one", "two"].map(|place| {
        let line = line("mount", "db", place, &format!("state-{place}"));
        (
            place,
            agents
                .command(&line.split(' ').collect::<Vec<_>>())
                .spawn()
                .unwrap(),
        )
    });
    let racing = racing.map(|(place, mut mount)| mount.wait().unwrap().success().then_some(place));
    let [place] = Vec::from_iter(racing.into_iter().flatten())[..] else {
        panic!("mounted at {racing:?}")
    };
    fs::write(folder.path().join(place).join("cached"), "lost").unwrap();
    run(&agents, "volume delete db --force");
    let unmount = line("unmount", "db", place, &format!("state-{place}"));
    expect_refusal(&agents, &unmount, 1, "unmount it with --force");
    run(&agents, &(unmount + " --force"));
    assert!(
        !fs::read_to_string("/proc/self/mounts")
            .unwrap()
            .contains(&top.to_string())
    );
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn a_repeated_mount_passes_new_secrets_to_fuse() {
    let folder = folder();
    let mut agents = common::cluster(folder.path(), 3, 512);
    run(&agents, "volume create v --size 64MiB --ec 2+1");
    let top = folder.path().display();
    let line = |verb: &str| format!("volume {verb} v {top}/mnt --attach fuse --state-dir {top}/state");
    run(&agents, &(line("mount") + " --mkfs ext4"));
    let hosts = run(&agents, "volume show v")["info"]["allowed_hosts"].clone();
    let host = hosts[0].as_str().unwrap();
    let write = |name: &str| {
        let path = folder.path().join("mnt").join(name);
        let (done, is_done) = std::sync::mpsc::channel();
        std::thread::spawn(move || done.send(fs::File::create(path).and_then(|file| file.sync_all())));
        is_done
    };
    let end_all_connections = |agents: &mut weft_node::local_cluster::Agents| {
        (0..3).for_each(|node| agents.kill(node).unwrap());
        (0..3).for_each(|node| agents.start(node).unwrap());
        let is_served = |agents: &_| common::online(agents, 3);
        agents.wait_until("all drives are online", is_served).unwrap();
    };

    // The mount comes too late: a write waits already.
    run(&agents, &format!("host secret generate {host} --mutual"));
    end_all_connections(&mut agents);
    let waiting = write("first");
    assert!(waiting.recv_timeout(std::time::Duration::from_secs(1)).is_err());
    run(&agents, &line("mount"));
    waiting.recv_timeout(IO_TIMEOUT).unwrap().unwrap();

    run(&agents, &format!("host secret rotate {host}"));
    run(&agents, &line("mount"));
    run(&agents, &format!("host secret finish {host}"));
    end_all_connections(&mut agents);
    write("second").recv_timeout(IO_TIMEOUT).unwrap().unwrap();
    run(&agents, &line("unmount"));
}
