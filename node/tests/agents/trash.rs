//! Deleted volumes that are brought back, or purged.

use serde_json::json;

use crate::common::{attach, cluster, expect_error, folder, run, volume_with};
use crate::recovery::{expect, write};

#[test]
#[ignore = ".ci/full slow"]
fn a_pool_with_a_trash_keeps_deleted_volumes_for_its_period() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 128);
    volume_with(&agents, "v", "16MiB", "2+1");
    assert!(
        run(&agents, "volume delete v --force")["trash"].is_null(),
        "it is off at first"
    );

    run(&agents, "pool set default --trash 1d");
    let volume = volume_with(&agents, "v", "16MiB", "2+1");
    write(&agents, &volume, 0..8, 1);
    run(&agents, "snapshot create v s");
    run(&agents, "volume delete v --force");
    assert_eq!(run(&agents, "volume list"), json!([]));
    let entry = &run(&agents, "trash list")[0];
    assert_eq!(
        entry["purge_at"].as_u64().unwrap() - entry["deleted_at"].as_u64().unwrap(),
        86_400
    );
    expect_error(&agents, "volume show v", 3, &["not_found", "name=v"]);

    // The name is free.
    let second = volume_with(&agents, "v", "16MiB", "2+1");
    assert_ne!(
        second, volume,
        "a host of the deleted volume must not reach the new one"
    );
    expect_error(&agents, "trash restore v", 4, &["--as"]);
    run(&agents, "trash restore v --as first");
    expect(&agents, &attach(&agents, "first"), 0..8, 1);
    expect(&agents, &attach(&agents, "first@s"), 0..8, 1);

    run(&agents, "volume delete v --force");
    run(&agents, "trash purge v");
    expect_error(&agents, "trash restore v", 3, &["not_found", "name=v"]);
    run(&agents, "pool set default --trash 1s");
    run(&agents, "volume delete first --force");
    agents
        .wait_until("the period is over", |agents| {
            run(agents, "trash list") == json!([])
        })
        .unwrap();
}
