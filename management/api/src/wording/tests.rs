use super::*;

fn fields_of(id: &str) -> Fields {
    let operations = crate::v1::operations();
    let operation = operations.iter().find(|operation| operation.id == id);
    Fields(operation.unwrap().input_schema)
}

fn reworded(id: &str, text: &str) -> String {
    message(text, &|flag, value| fields_of(id).name(flag, value))
}

#[test]
fn a_flag_becomes_the_field_of_the_operation() {
    for (id, text, expected) in [
        ("deleteVolume", "delete it with --force", "delete it with `force`"),
        ("createVolume", "add --no-redundancy if", "add `no_redundancy` if"),
        ("restoreVolume", "a new name with --as", "a new name with `name`"),
        ("restoreBackup", "--size is less", "`size_bytes` is less"),
        ("pruneBackups", "give --keep, not both", "give `keep`, not both"),
        (
            "setPoolBackupSchedule",
            "with --keep 7",
            "with `retention.keep` 7",
        ),
        (
            "createCluster",
            "with --bootstrap-secret-file",
            "with `bootstrap_secret`",
        ),
        (
            "changeSettings",
            "set --rebuild-min-rate",
            "set `rebuild_min_mib_per_second`",
        ),
        (
            "salvageVolume",
            "and add `--powered-off n1`",
            "and add `powered_off` n1",
        ),
        (
            "importVolume",
            "use `--force --format raw` to",
            "use `force` and `format` raw to",
        ),
        (
            "createBackup",
            "with --key-file",
            "with `key_file` in the agent's configuration",
        ),
    ] {
        assert_eq!(reworded(id, text), expected);
    }
}

#[test]
fn a_command_with_flags_becomes_a_request() {
    for (command, expected) in [
        (
            "pool set p --shards-per-domain 2",
            r#"PATCH /api/v1/pools/p {"shards_per_domain": 2}"#,
        ),
        ("pool set p --ec 2+1", r#"PATCH /api/v1/pools/p {"ec": "2+1"}"#),
        (
            "pool set p --quota",
            r#"PATCH /api/v1/pools/p {"quota_bytes": …}"#,
        ),
        (
            "volume set --ec",
            r#"POST /api/v1/volumes/{volume}/reencode {"ec": …}"#,
        ),
        ("volume delete v --force", "DELETE /api/v1/volumes/v?force=true"),
        (
            "drive add --path … --force",
            r#"POST /api/v1/drives {"path": …, "force": true}"#,
        ),
        ("drive drain d --wait", "POST /api/v1/drives/d/drain"),
        ("drive remove d --erase", "POST /api/v1/drives/d/erase"),
        ("node drain n --cancel", "DELETE /api/v1/tasks/drain-node:n"),
        (
            "node witness n --cancel",
            r#"PATCH /api/v1/nodes/n {"witness": false}"#,
        ),
        (
            "backup schedule set … --new-repository",
            r#"POST /api/v1/volumes/{volume}/backup-schedules {"new_repository": true}"#,
        ),
    ] {
        let text = reworded("getHealth", &format!("run `weft {command}` first"));
        assert_eq!(text, format!("run `{expected}` first"));
    }
}

#[test]
fn advice_that_the_caller_cannot_follow_is_left_out() {
    let no_fields: FieldOf<'_> = &|_, _| None;
    for (text, expected) in [
        ("detach it, or delete it with --force", Some("detach it")),
        (
            "use --force, or wait; then repeat it",
            Some("wait; then repeat it"),
        ),
        (
            "wait, or use --force; then repeat it",
            Some("wait; then repeat it"),
        ),
        ("give addresses with --cluster HOST:PORT", None),
    ] {
        assert_eq!(hint(text, no_fields).as_deref(), expected);
    }
    assert_eq!(
        reworded(
            "importVolume",
            "looks like qcow2; use `--format qcow2` to decode it, or use `--format raw` if it is raw"
        ),
        "looks like qcow2; use `format` raw if it is raw"
    );
}

#[test]
fn other_text_stays() {
    for text in [
        "",
        "volume `--force` not found; volumes: a--force, b",
        "volume `a; --force` not found",
        "one ` and ü, -- and ---",
        "see `weft snapshot list v`",
        "run `weft recover --dry-run`",
    ] {
        assert_eq!(reworded("deleteVolume", text), text);
    }
}
