//! Mounts that return after a reboot.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weft_client::validate;
use weft_common::state_file;
use weft_host::Target;

use super::unit::{Unit, quoted};

/// A stored format: new fields need defaults.
#[derive(Serialize, Deserialize)]
pub(super) struct Saved {
    pub(super) directory: PathBuf,
    pub(super) options: Vec<String>,
    pub(super) state_dir: PathBuf,
    pub(super) target: Target,
    pub(super) tls_key: Option<String>,
    /// The firmware's UUID of the machine that has stored this.
    #[serde(default)]
    pub(super) hardware: Option<String>,
}

/// Returns a volume's persistent mount, if it has one.
pub(super) fn load(volume: &str) -> anyhow::Result<Option<Saved>> {
    if validate::name("volume name", volume).is_err() {
        return Ok(None);
    }
    state_file::read(&Unit::of_mount(volume).file())
}

/// Checks, before anything is changed, that a mount at `directory` can be made persistent.
pub(super) fn check(volume: &str, directory: &Path) -> anyhow::Result<()> {
    validate::name("volume name", volume)?;
    Unit::of_mount(volume).check()?;
    quoted(directory).map(drop)
}

/// Keeps services from writing into the empty directory of a persistent mount. The mount works without that.
pub(super) fn seal(directory: &Path) {
    if let Err(error) = weft_host::mounts::seal(directory, true) {
        tracing::warn!("{error:#}; services can write there while the volume is not mounted");
    }
}

/// `outer` are the volumes that are mounted above the directory.
fn unit(volume: &str, saved: &Saved, program: &Path, outer: &[String]) -> anyhow::Result<String> {
    let parent = quoted(saved.directory.parent().unwrap_or(Path::new("/")))?;
    let mut dependencies = format!("RequiresMountsFor={parent}\n");
    for unit in outer.iter().map(|volume| Unit::of_mount(volume).name()) {
        dependencies += &format!("Requires={unit}\nAfter={unit}\n");
    }
    Unit::of_mount(volume).text(program, saved.tls_key.is_some(), &dependencies)
}

fn outer_volumes(volume: &str, directory: &Path) -> anyhow::Result<Vec<String>> {
    let mut outer = Vec::new();
    for entry in fs::read_dir(Unit::of_mount(volume).directory())
        .into_iter()
        .flatten()
    {
        let name = entry?.file_name();
        let other = name.to_str().and_then(|name| name.strip_suffix(".json"));
        if let Some(other) = other.filter(|other| *other != volume)
            && let Ok(Some(saved)) = load(other)
            && directory != saved.directory
            && directory.starts_with(&saved.directory)
        {
            outer.push(other.to_owned());
        }
    }
    Ok(outer)
}

/// Stores a mount, and enables its unit.
pub(super) fn save(volume: &str, saved: &Saved) -> anyhow::Result<()> {
    let outer = outer_volumes(volume, &saved.directory)?;
    let text = unit(volume, saved, &std::env::current_exe()?, &outer)?;
    Unit::of_mount(volume).install(saved, &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = r#"{
        "directory": "/srv/50% \"a\\b\"/db", "options": ["noatime"], "state_dir": "/run/weft-host", "tls_key": null,
        "target": {
            "subnqn": "nqn.s", "host": "nqn.h", "addresses": ["10.0.0.1:4420"],
            "dhchap_secret": null, "dhchap_ctrl_secret": null
        }
    }"#;

    #[test]
    fn a_stored_mount_is_read_and_its_directory_stays_one_word_of_the_unit() {
        let mut saved: Saved = serde_json::from_str(STORED).unwrap();
        let program = Path::new("/usr/bin/weft");
        let text = unit("db", &saved, program, &["srv".to_owned()]).unwrap();
        for line in [
            r#"RequiresMountsFor="/srv/50%% \"a\\b\"""#,
            r#"ExecStart="/usr/bin/weft" mount-helper start -- db"#,
            "Requires=weft-mount-srv.service",
        ] {
            assert!(text.lines().any(|own| own == line), "{text}");
        }
        saved.directory = "/a\nExecStart=/b/c".into();
        assert!(unit("db", &saved, program, &[]).is_err());
    }
}
