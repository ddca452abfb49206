//! Floods of idle connections to an agent that has few file descriptors.

use std::io::Read as _;
use std::net::TcpStream;

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};

use crate::common::{HOSTNQN, IO_TIMEOUT, agents, connect, expect_chunk, folder, on_host, write_chunk};

/// The agent's limit on open files. Each flood alone would use it up.
const DESCRIPTORS: u64 = 256;

#[test]
#[ignore = ".ci/full slow"]
fn idle_connections_keep_out_neither_hosts_nor_operators_and_are_closed() {
    let own = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: own.maximum,
            ..own
        },
    )
    .unwrap();
    let directory = folder();
    let agents = agents(directory.path(), 1, 128);
    agents.form(1).unwrap();
    let create = [
        "volume",
        "create",
        "v",
        "--size",
        "8MiB",
        "--ec",
        "1+0",
        "--no-redundancy",
    ];
    agents.weft_ok(&create).unwrap();
    let attached = agents
        .weft_json(&["volume", "attach", "v", "--host", HOSTNQN])
        .unwrap();
    let subnqn = attached["subnqn"].as_str().unwrap().parse().unwrap();
    agents.wait_until_served("v").unwrap();
    let pid = Pid::from_raw(agents.process_id(0).unwrap().try_into().unwrap());
    let (current, maximum) = (Some(DESCRIPTORS), Some(DESCRIPTORS));
    prlimit(pid, Resource::Nofile, Rlimit { current, maximum }).unwrap();

    let config = &agents.list[0].config;
    let ports = [
        config.control_listen,
        config.metrics_listen,
        config.nvme_listen,
        config.discovery_listen,
    ];
    let flood: Vec<TcpStream> = std::thread::scope(|scope| {
        let open = |port| {
            (0..DESCRIPTORS)
                .map(|_| TcpStream::connect(port).unwrap())
                .collect::<Vec<_>>()
        };
        let floods = ports.map(|port| scope.spawn(move || open(port)));
        floods
            .into_iter()
            .flat_map(|flood| flood.join().unwrap())
            .collect()
    });
    let open_files = std::fs::read_dir(format!("/proc/{}/fd", pid.unwrap().as_raw_nonzero()))
        .unwrap()
        .count();
    assert!((open_files as u64) < DESCRIPTORS * 3 / 4, "{open_files}");

    agents
        .weft_ok(&["volume", "resize", "v", "--size", "16MiB"])
        .unwrap();
    on_host(async {
        let device = connect(&agents, &subnqn).await;
        write_chunk(&device, 0, 1).await.unwrap();
        expect_chunk(&device, 0, 1).await;
    });
    for mut stream in flood {
        stream.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();
    }
    let closed = |listener: &str, reason: &str| {
        let labels = format!("listener=\"{listener}\",reason=\"{reason}\"");
        agents.metric(0, "weft_agent_connections_closed_total", &labels)
    };
    let counts = [
        closed("control", "evicted"),
        closed("control", "idle"),
        closed("metrics", "evicted"),
        closed("metrics", "idle"),
        agents.metric(0, "weft_target_connections_evicted_total", ""),
        agents.metric(0, "weft_target_connect_timeouts_total", ""),
    ];
    assert!(counts.iter().all(|count| *count > Some(0.0)), "{counts:?}");
    // The agent's session and its watch of the map have stayed open.
    crate::common::expect_no_fencing(&agents.list);
}
