//! Relative paths, `~`, variables and empty paths in the configuration.
//!
//! Release 0.1 took relative paths and `~` literally, from the working directory. Data that lies there is an error, because
//! an agent that overlooked the data would start empty.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use super::Config;

/// The directories that paths are relative to.
pub(super) struct Bases {
    /// The directory of the configuration file.
    file: PathBuf,
    /// The working directory, unless it has been deleted.
    working: Option<PathBuf>,
    home: Option<PathBuf>,
}

/// Whether an agent has stored its identity or a Raft log in a directory.
pub(super) fn has_state(data_dir: &Path) -> bool {
    ["identity.json", "metadata"]
        .iter()
        .any(|name| data_dir.join(name).exists())
}

impl Bases {
    /// The bases of this process, for the configuration in `file`.
    pub(super) fn of(file: &Path) -> anyhow::Result<Self> {
        let mut file = std::path::absolute(file).context("find the file's directory")?;
        file.pop();
        Ok(Self {
            file,
            working: std::env::current_dir().ok(),
            home: std::env::home_dir().filter(|home| home.is_absolute()),
        })
    }

    /// Makes the paths of `config` absolute.
    pub(super) fn resolve(&self, config: &mut Config, warnings: &mut Vec<String>) -> anyhow::Result<()> {
        let written = config.data_dir.clone();
        config.data_dir = self.locate("data_dir", &written, has_state)?;
        // A new agent would create the wrong directory. An agent that has run there must start again.
        if let Some(mistake) = mistake(&written) {
            let is_in_use = has_state(&config.data_dir)
                || config.data_dir.join("lock").exists()
                || config.data_dir.is_dir() && !written.as_os_str().is_empty();
            ensure!(
                is_in_use,
                "data_dir = {written:?} {mistake}; write an absolute path, such as \"/var/lib/weft\""
            );
        }
        warnings.extend(self.warning("data_dir", &written, &config.data_dir));
        if written.is_relative() && !has_state(&config.data_dir) {
            warnings.push(format!(
                "data_dir = {written:?} is {}, which holds no cluster state; if this agent was in a cluster, set \
                 data_dir to the absolute path of its data",
                config.data_dir.display()
            ));
        }
        let is_drive = |path: &Path| path.exists() && !path.is_dir();
        for drive in &mut config.drives {
            let path = self.locate("drive.path", &drive.path, is_drive)?;
            warnings.extend(self.warning("drive.path", &drive.path, &path));
            drive.path = path;
        }
        let mut resolve = |key: &str, written: &Path| {
            let path = self
                .expand(written)
                .with_context(|| format!("{key} = {written:?}"))?;
            warnings.extend(self.warning(key, written, &path));
            anyhow::Ok(path)
        };
        let mut files = vec![
            (
                "join.bootstrap_secret_file",
                &mut config.join.bootstrap_secret_file,
            ),
            ("join.token_file", &mut config.join.token_file),
            ("encryption.key_file", &mut config.encryption.key_file),
            ("engine.read_cache", &mut config.engine.read_cache),
            ("api.certificate_file", &mut config.api.certificate_file),
            ("api.key_file", &mut config.api.key_file),
        ];
        for repository in &mut config.api.repositories {
            // A malformed location stays as it is, for the check that follows.
            if !repository.location.contains("://")
                && repository.location.parse::<weft_backup::Location>().is_ok()
            {
                let directory = resolve("api.repository.location", repository.location.as_ref())?;
                repository.location = directory.display().to_string();
            }
            files.push(("api.repository.key_file", &mut repository.key_file));
        }
        for peer in &mut config.peers {
            files.push(("peer.credential_file", &mut peer.credential_file));
        }
        for (key, file) in files {
            if let Some(path) = file {
                *path = resolve(key, path)?;
            }
        }
        for (key, directories) in [
            ("drive_directories", &mut config.drive_directories),
            ("guests.socket_directories", &mut config.guests.socket_directories),
        ] {
            for directory in directories {
                ensure!(
                    !directory.as_os_str().is_empty(),
                    "{key} has an empty path; remove it"
                );
                *directory = resolve(key, directory)?;
            }
        }
        if let Some(program) = config.encryption.key_command.first()
            && (program.starts_with('~') || has_variable(program))
        {
            warnings.push(format!(
                "encryption.key_command starts with {program:?}, but no shell expands `~` or a variable; write the \
                 program's absolute path"
            ));
        }
        Ok(())
    }

    /// Returns a warning if `written` probably does not mean what its author thinks. The agent uses the path `resolved`.
    fn warning(&self, key: &str, written: &Path, resolved: &Path) -> Option<String> {
        let is_in_home = written.starts_with("~") && self.expand(written).is_ok_and(|path| path == resolved);
        let problem = mistake(written).or(is_in_home.then_some(
            "starts at the home directory of the user who runs the command, and a service may run as another user",
        ))?;
        Some(format!(
            "{key} = {written:?} {problem}; here it means {}. Write the absolute path that you intend",
            resolved.display()
        ))
    }

    /// Does [`Self::expand`], and refuses a path at which other data `is_present` under the working directory.
    fn locate(&self, key: &str, written: &Path, is_present: fn(&Path) -> bool) -> anyhow::Result<PathBuf> {
        let meant = self.expand(written);
        if let Some(working) = self.working.as_ref().filter(|_| written.is_relative()) {
            let other = PathBuf::from_iter(working.join(written).components());
            ensure!(
                !is_present(&other) || meant.as_ref().is_ok_and(|meant| is_same_file(meant, &other)),
                "{key} = {written:?} is ambiguous: paths are not relative to the working directory, but {} holds \
                 data; write the absolute path that you intend",
                other.display()
            );
        }
        meant.with_context(|| format!("{key} = {written:?}"))
    }

    /// Makes a path absolute.
    fn expand(&self, written: &Path) -> anyhow::Result<PathBuf> {
        if written.is_absolute() {
            return Ok(written.to_owned());
        }
        if let Ok(rest) = written.strip_prefix("~") {
            let home = self
                .home
                .as_ref()
                .context("this user has no home directory; use an absolute path")?;
            return Ok(home.join(rest).components().collect());
        }
        ensure!(
            !written.as_os_str().as_encoded_bytes().starts_with(b"~"),
            "`~USER` is not supported; use an absolute path"
        );
        Ok(self.file.join(written).components().collect())
    }
}

/// Describes what makes `written` a likely mistake, although the path is valid.
fn mistake(written: &Path) -> Option<&'static str> {
    if written.as_os_str().is_empty() {
        Some("is empty")
    } else if has_variable(&written.to_string_lossy()) {
        Some("has a variable, which Weft does not expand")
    } else if written.iter().skip(1).any(|part| part == "~") {
        Some("has `~` after its start, which Weft does not expand")
    } else {
        None
    }
}

fn has_variable(text: &str) -> bool {
    let starts_name = |next: char| next.is_ascii_alphabetic() || matches!(next, '_' | '{' | '(');
    text.split('$').skip(1).any(|rest| rest.starts_with(starts_name))
}

pub(super) fn is_same_file(a: &Path, b: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    a == b || identity(a).is_some_and(|a| identity(b) == Some(a))
}

#[cfg(test)]
mod tests {
    use weft_message::assert_says;

    use super::*;

    /// Creates `files`, and returns the resolved data directory and drive, and the warnings.
    fn resolve(data_dir: &str, drive: &str, files: &[&str]) -> Result<([String; 2], String), String> {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        for file in files.iter().map(|file| root.join(file)) {
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "").unwrap();
        }
        let bases = Bases {
            file: root.join("etc"),
            working: Some(root.join("cwd")),
            home: Some(root.join("home")),
        };
        let text = format!("name = 'n'\ndata_dir = '{data_dir}'\n[[drive]]\npath = '{drive}'");
        let (mut config, mut warnings) = (Config::parse(&text).unwrap(), Vec::new());
        bases
            .resolve(&mut config, &mut warnings)
            .map_err(|error| format!("{error:#}"))?;
        let short = |path: &Path| path.strip_prefix(root).unwrap_or(path).display().to_string();
        Ok((
            [short(&config.data_dir), short(&config.drives[0].path)],
            warnings.join("\n"),
        ))
    }

    #[test]
    fn paths_are_relative_to_the_file_or_the_home_directory() {
        let (paths, warnings) = resolve("~/weft", "./d.img", &["cwd/~/weft/lock"]).unwrap();
        assert_eq!(paths, ["home/weft", "etc/d.img"]);
        assert_says!(warnings, "holds no cluster state");
        let (paths, warnings) = resolve("data", "/dev/x", &["etc/data/identity.json"]).unwrap();
        assert_eq!(paths, ["etc/data", "/dev/x"]);
        assert_eq!(warnings, "");
        assert_says!(resolve("~other/weft", "/dev/x", &[]).unwrap_err(), "~USER");
    }

    #[test]
    fn data_under_the_working_directory_is_named_and_not_used() {
        for written in ["data", "~/weft", "~other"] {
            let files = [&format!("cwd/{written}/identity.json"), "etc/data/lock"];
            let error = resolve(written, "absent.img", &files).unwrap_err();
            assert_says!(error, format!("/cwd/{written} holds data"));
        }
        let error = resolve("/x", "d.img", &["cwd/d.img"]).unwrap_err();
        assert_says!(error, "/cwd/d.img holds data");
    }

    #[test]
    fn a_mistaken_data_directory_is_refused_unless_it_is_in_use() {
        for (written, problem) in [
            ("", "is empty"),
            ("$HOME/weft", "has a variable"),
            ("weft-${HOSTNAME}", "has a variable"),
            ("./~/weft", "has `~` after its start"),
        ] {
            let start = format!("data_dir = {written:?} {problem}");
            let error = resolve(written, "/dev/x", &["etc/agent.toml"]).unwrap_err();
            assert!(error.starts_with(&start), "{error}");
            assert_says!(error, "/var/lib/weft");
            for (base, file) in [("etc", "lock"), ("etc", "identity.json")] {
                let directory = Path::new(base).join(written);
                let file = directory.join(file);
                let (paths, warnings) = resolve(written, "/dev/x", &[file.to_str().unwrap()]).unwrap();
                assert_eq!(Path::new(&paths[0]), directory);
                assert_says!(warnings, start);
            }
        }
        let warnings = resolve("/x", "", &["etc/a", "cwd/b"]).unwrap().1;
        assert_says!(warnings, "^drive.path = \"\" is empty");
        assert_eq!(resolve("/srv/a$/b~", "/dev/x", &[]).unwrap().1, "");
    }

    #[test]
    fn every_other_path_gets_a_warning() {
        let bases = Bases {
            file: "/absent/etc".into(),
            working: None,
            home: Some("/absent/home".into()),
        };
        let warnings = |lines: &str| {
            let mut config = Config::parse(&format!("name = 'n'\ndata_dir = '/x'\n{lines}")).unwrap();
            let mut warnings = Vec::new();
            bases.resolve(&mut config, &mut warnings).unwrap();
            warnings
        };
        for (written, meaning) in [("$HOME/a", "/absent/etc/$HOME/a"), ("~/a", "/absent/home/a")] {
            let lines = "drive_directories = [P]\nguests.socket_directories = [P]\ndrive = [{path = P}]\n\
                join = {bootstrap_secret_file = P, token_file = P, cluster = ['127.0.0.1:1']}\n\
                encryption = {key_file = P, key_command = [P]}\n\
                api = {certificate_file = P, key_file = P, repository = [{name = 'r', location = P, key_file = P}]}\n\
                peer = [{name = 'p', cluster = ['127.0.0.1:1'], credential_file = P}]";
            let warnings = warnings(&lines.replace('P', &format!("{written:?}")));
            assert_eq!(warnings.len(), lines.matches('P').count(), "{warnings:?}");
            assert_says!(warnings[0], format!("^drive.path = {written:?} "));
            assert_says!(warnings[0], format!("here it means {meaning}."));
        }
        assert_eq!(
            warnings("engine.read_cache = ''"),
            [
                "engine.read_cache = \"\" is empty; here it means /absent/etc. Write the absolute path that you intend"
            ]
        );
    }

    #[test]
    fn two_candidates_are_an_error() {
        for files in [
            ["cwd/data/identity.json", "etc/data/metadata/log"],
            ["cwd/d.img", "etc/d.img"],
        ] {
            let error = resolve("data", "d.img", &files).unwrap_err();
            assert_says!(error, "ambiguous");
        }
    }
}
