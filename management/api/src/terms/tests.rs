use weft_message::{Message, message};

use super::*;

fn rendered(id: &str, message: &Message) -> String {
    let operations = crate::v1::operations();
    let operation = operations.iter().find(|operation| operation.id == id);
    message.statement_in(&Fields(operation.unwrap().input_schema))
}

#[test]
fn an_option_becomes_the_field_of_the_operation() {
    for (id, message, expected) in [
        ("deleteVolume", message!("with --force"), "with `force`"),
        ("createVolume", message!("--no-redundancy"), "`no_redundancy`"),
        ("restoreVolume", message!("--as"), "`name`"),
        (
            "restoreBackup",
            message!("--size is less"),
            "`size_bytes` is less",
        ),
        ("pruneBackups", message!("--keep, not both"), "`keep`, not both"),
        (
            "setPoolBackupSchedule",
            message!("--keep 7"),
            "`retention.keep` 7",
        ),
        (
            "createCluster",
            message!("--bootstrap-secret-file"),
            "`bootstrap_secret`",
        ),
        (
            "changeSettings",
            message!("--rebuild-min-rate"),
            "`rebuild_min_mib_per_second`",
        ),
        (
            "salvageVolume",
            message!("`--powered-off n1`"),
            "`powered_off` n1",
        ),
        (
            "importVolume",
            message!("`--force --format raw`"),
            "`force` and `format` raw",
        ),
        (
            "importVolume",
            message!("a; `--format qcow2`, or `--format raw`"),
            "a; `format` raw",
        ),
        (
            "createBackup",
            message!("--key-file"),
            "`key_file` in the agent's configuration",
        ),
    ] {
        weft_message::assert_says!(rendered(id, &message), format!("^{expected}$"));
    }
}

#[test]
fn a_step_becomes_a_request() {
    let (name, host) = ("x", "nqn.2014-08.org.example:a/b");
    for (message, expected) in [
        (
            message!("`weft pool set {name} --shards-per-domain 2`"),
            r#"PATCH /api/v1/pools/x {"shards_per_domain": 2}"#,
        ),
        (
            message!("`weft pool set {name} --ec 2+1`"),
            r#"PATCH /api/v1/pools/x {"ec": "2+1"}"#,
        ),
        (
            message!("`weft pool set {name} --quota`"),
            r#"PATCH /api/v1/pools/x {"quota_bytes": …}"#,
        ),
        (
            message!("`weft pool set {name} --dedup off`"),
            r#"PATCH /api/v1/pools/x {"dedup": false}"#,
        ),
        (
            message!("`weft volume set {name} --guarantee=false`"),
            r#"PATCH /api/v1/volumes/x {"guarantee": false}"#,
        ),
        (
            message!("`weft volume set --ec`"),
            r#"POST /api/v1/volumes/{volume}/reencode {"ec": …}"#,
        ),
        (
            message!("`weft volume delete {name} --force`"),
            "DELETE /api/v1/volumes/x?force=true",
        ),
        (
            message!("`weft volume detach {name} --host {host}`"),
            "DELETE /api/v1/volumes/x/hosts/nqn.2014-08.org.example:a%2Fb",
        ),
        (
            message!("`weft volume detach {name}@s --host H`"),
            "DELETE /api/v1/volumes/x/snapshots/s/hosts/H",
        ),
        (
            message!("`weft volume flatten {name} --wait`"),
            "POST /api/v1/volumes/x/flatten",
        ),
        (
            message!("`weft snapshot list {name}`"),
            "GET /api/v1/volumes/x/snapshots",
        ),
        (
            message!("`weft snapshot release {name}@s H`"),
            "DELETE /api/v1/volumes/x/snapshots/s/holds/H",
        ),
        (
            message!("`weft drive add --path … --force`"),
            r#"POST /api/v1/drives {"path": …, "force": true}"#,
        ),
        (
            message!("`weft drive drain {name} --wait`"),
            "POST /api/v1/drives/x/drain",
        ),
        (
            message!("`weft drive remove {name} --erase`"),
            "POST /api/v1/drives/x/erase",
        ),
        (
            message!("`weft node drain {name} --cancel`"),
            "DELETE /api/v1/tasks/drain-node:x",
        ),
        (
            message!("`weft node witness {name} --cancel`"),
            r#"PATCH /api/v1/nodes/x {"witness": false}"#,
        ),
        (
            message!("`weft backup schedule set … --new-repository`"),
            r#"POST /api/v1/volumes/{volume}/backup-schedules {"new_repository": true}"#,
        ),
        (message!("`weft health`"), "GET /api/v1/health"),
        // No request takes these.
        (
            message!("`weft backup prune {name}@BACKUP`"),
            "weft backup prune x@BACKUP",
        ),
        (message!("`weft recover --dry-run`"), "weft recover --dry-run"),
    ] {
        assert_eq!(rendered("getHealth", &message), format!("`{expected}`"));
    }
}
