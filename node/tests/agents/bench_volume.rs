//! `weft bench volume` against a running cluster.

use crate::common::{
    cluster, cluster_map, connect, expect_chunk, expect_refusal, folder, on_host, run, volume_with,
    write_chunk,
};

#[test]
#[ignore = ".ci/full slow"]
fn a_volume_in_use_is_measured_by_reads_alone_and_keeps_its_hosts() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 128);
    let subnqn = volume_with(&agents, "v", "16MiB", "2+1");
    on_host(async { write_chunk(&connect(&agents, &subnqn).await, 0, 1).await.unwrap() });
    expect_refusal(&agents, "bench volume v --overwrite", 1, "which is attached");

    let report = run(&agents, "bench volume v --quick");
    let rows = report["rows"].as_array().unwrap();
    assert_eq!(rows.len(), 5, "{report}");
    for row in rows {
        assert!(row["workload"].as_str().unwrap().contains("read"), "{row}");
        assert!(row["iops"].as_f64().unwrap() > 0.0, "{row}");
    }
    let map = cluster_map(&agents).unwrap();
    assert_eq!(map.volumes.values().next().unwrap().allowed_hosts.len(), 1);
    on_host(async { expect_chunk(&connect(&agents, &subnqn).await, 0, 1).await });
}
