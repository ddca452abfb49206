//! Replaces the process while its other threads still run.
#![expect(unsafe_code, reason = "std has no exec that leaves SIGPIPE ignored")]

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::{CString, OsStr, c_char};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;

/// Executes the program of `command`, which must be a path, with its arguments and environment.
///
/// `CommandExt::exec` first restores the default action of SIGPIPE. A thread that writes to a closed connection before
/// the kernel has ended it then kills the process, without a message. A fenced agent has many closed connections.
pub(crate) fn replace_process(command: &Command) -> io::Result<Infallible> {
    let mut variables = BTreeMap::from_iter(std::env::vars_os());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => variables.insert(name.to_owned(), value.to_owned()),
            None => variables.remove(name),
        };
    }
    let assignments = variables
        .into_iter()
        .map(|(name, value)| [name, value].join(OsStr::new("=")));
    let environment = c_strings(assignments)?;
    let arguments = c_strings(std::iter::once(command.get_program()).chain(command.get_args()))?;
    let argv = null_terminated(&arguments);
    let envp = null_terminated(&environment);
    // SAFETY: both arrays end with a null pointer, and the strings that they point to outlive the call.
    unsafe { libc::execve(argv[0], argv.as_ptr(), envp.as_ptr()) };
    Err(io::Error::last_os_error())
}

fn c_strings(texts: impl Iterator<Item: AsRef<OsStr>>) -> io::Result<Vec<CString>> {
    texts
        .map(|text| Ok(CString::new(text.as_ref().as_bytes())?))
        .collect()
}

fn null_terminated(strings: &[CString]) -> Vec<*const c_char> {
    let pointers = strings.iter().map(|string| string.as_ptr());
    pointers.chain([std::ptr::null()]).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// Set in the copy of the test binary that replaces itself.
    const CHILD: &str = "WEFT_TEST_EXEC_CHILD";

    fn replace_beside_a_writer() {
        let (reader, mut writer) = io::pipe().unwrap();
        drop(reader);
        std::thread::spawn(move || while writer.write(b"x").is_err() {});
        // The shell survives its own signal only if that has stayed ignored.
        let script = format!(r#"kill -PIPE $$; echo "survived with $ADDED, ${{{CHILD}-removed}}""#);
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &script]).env("ADDED", "a=b").env_remove(CHILD);
        let Err(error) = replace_process(&shell);
        panic!("{error}");
    }

    #[test]
    fn a_write_to_a_closed_connection_does_not_kill_a_restart() {
        if std::env::var_os(CHILD).is_some() {
            replace_beside_a_writer();
        }
        let output = Command::new(std::env::current_exe().unwrap())
            .arg("a_write_to_a_closed_connection_does_not_kill_a_restart")
            .env(CHILD, "1")
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.ends_with("survived with a=b, removed\n"), "{output:?}");
    }

    #[test]
    fn a_missing_program_is_an_error() {
        let Err(error) = replace_process(&Command::new("/nonexistent/weft"));
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
