//! Checks the files and directories that a configuration names. No message has their contents, and no program is run.

use std::path::Path;

use anyhow::{Context as _, ensure};
use rustix::fs::Access;
use weft_backup::Location;
use weft_encryption::ClusterKey;
use weft_security::{BootstrapSecret, JoinToken, files};

use crate::config::{Config, GuestsConfig, paths};

/// Returns what an agent would find wrong with them, some only when it needs them.
pub(super) fn warnings(config: &Config) -> Vec<String> {
    let mut warnings = Vec::from_iter(
        config
            .api
            .load_certificate()
            .err()
            .map(|error| format!("{error:#}")),
    );
    let mut check = |key: &str, path: Option<&Path>, check: fn(&Path) -> anyhow::Result<()>| {
        if let Some(Err(error)) = path.map(check) {
            warnings.push(format!("{key}: {error:#}"));
        }
    };
    for directory in &config.drive_directories {
        check("drive_directories", Some(directory), check_directory);
    }
    // The service creates the default one.
    let defaults = GuestsConfig::default().socket_directories;
    for directory in config
        .guests
        .socket_directories
        .iter()
        .filter(|path| !defaults.contains(path))
    {
        check("guests.socket_directories", Some(directory), check_directory);
    }
    // An agent that has joined reads no token.
    let token = config.join.token_file.as_deref();
    check(
        "join.token_file",
        token.filter(|_| !paths::has_state(&config.data_dir)),
        check_token,
    );
    let secret = config.join.bootstrap_secret_file.as_deref();
    check("join.bootstrap_secret_file", secret, |path| {
        Ok(BootstrapSecret::load(path).map(drop)?)
    });
    check(
        "encryption.key_file",
        config.encryption.key_file.as_deref(),
        check_keys,
    );
    check(
        "encryption.key_command",
        config.encryption.key_command.first().map(Path::new),
        check_program,
    );
    for repository in &config.api.repositories {
        let key = |key: &str| format!("api.repository.{key} of {}", repository.name);
        check(&key("key_file"), repository.key_file.as_deref(), check_keys);
        if let Ok(Location::Directory(directory)) = repository.location.parse() {
            check(&key("location"), Some(&directory), check_repository);
        }
    }
    for peer in &config.peers {
        let key = format!("peer.credential_file of {}", peer.name);
        check(&key, peer.credential_file.as_deref(), |path| {
            Ok(weft_security::Credential::load(path).map(drop)?)
        });
    }
    warnings
}

fn check_directory(path: &Path) -> anyhow::Result<()> {
    ensure!(path.is_dir(), "{} is not a directory", path.display());
    Ok(())
}

/// The first backup creates the directory, but not its parent.
fn check_repository(path: &Path) -> anyhow::Result<()> {
    match path.parent() {
        Some(parent) if !path.exists() => check_directory(parent),
        _ => check_directory(path),
    }
}

fn check_token(path: &Path) -> anyhow::Result<()> {
    let token = String::from_utf8_lossy(&files::read(path)?).parse::<JoinToken>();
    token.map(drop).with_context(|| path.display().to_string())
}

fn check_keys(path: &Path) -> anyhow::Result<()> {
    let keys = ClusterKey::parse_all(&files::read(path)?);
    keys.map(drop).with_context(|| path.display().to_string())
}

fn check_program(program: &Path) -> anyhow::Result<()> {
    let is_executable = |path: &Path| path.is_file() && rustix::fs::access(path, Access::EXEC_OK).is_ok();
    let is_found = if program.components().count() > 1 {
        is_executable(program)
    } else {
        let directories = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&directories).any(|directory| is_executable(&directory.join(program)))
    };
    ensure!(
        is_found,
        "{program:?} is not an executable file; give the program and each argument as a string of its own"
    );
    Ok(())
}
