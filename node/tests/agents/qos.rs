//! Limits over several paths. That they are also reached is tested in simulated time, in `weft-volume`.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use weft_block::BlockDevice as _;
use weft_proto::units::{Lba, LbaRange};

use crate::common::{cluster, connect_by, expect_refusal, folder, metric, on_host, run, volume_with};

#[test]
#[ignore = ".ci/full slow"]
fn a_limit_holds_over_three_paths_and_is_changed_online() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 96);
    let volume = volume_with(&agents, "v", "16MiB", "2+1");
    expect_refusal(&agents, "volume set v --max-iops 3", 1, "10");
    expect_refusal(&agents, "volume set v --weight 0", 2, "--weight");
    on_host(async {
        let mut paths = Vec::new();
        for agent in &agents.list {
            paths.push(connect_by(vec![agent.config.nvme_listen], &volume).await);
        }
        // Returns the time of 240 reads of so many blocks.
        let read = async |count| {
            let started = Instant::now();
            let reads = (0..240).map(|number| paths[number % 3].read(LbaRange { start: Lba(0), count }));
            assert!(join_all(reads).await.iter().all(Result::is_ok));
            started.elapsed()
        };
        for (limits, blocks) in [
            ("--max-iops 120", 1),
            ("--max-iops off --max-bandwidth 15MiB/s", 32),
        ] {
            run(&agents, &format!("volume set v {limits}"));
            // Two seconds less the burst. The owner may learn of the limit after the command has ended.
            let deadline = Instant::now() + Duration::from_secs(60);
            while read(blocks).await < Duration::from_millis(1850) {
                assert!(Instant::now() < deadline, "{limits} does not hold");
            }
            assert!(read(blocks).await >= Duration::from_millis(1850), "{limits}");
        }
    });
    assert_eq!(
        run(&agents, "volume show v")["info"]["qos"]["max_bytes_per_second"],
        15 << 20
    );
    let is_counted = |agents: &_| metric(agents, "weft_volume_delayed_commands_total") > 0.0;
    agents.wait_until("the delays are counted", is_counted).unwrap();
}
