//! Printing results as text tables or as JSON.

use std::io::{ErrorKind, Write as _};
use std::time::{Duration, SystemTime};

use rustix::event::{PollFd, PollFlags, Timespec};
use serde::Serialize;
use weft_proto::nqn::escape;

use super::exit::Exit;

/// The output format of a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    pub(crate) json: bool,
}

impl Output {
    /// Prints rows: one JSON array, or a table under a header.
    pub(crate) fn rows<T: Serialize>(self, header: &[&str], rows: &[T], cells: impl Fn(&T) -> Vec<String>) {
        if self.json {
            self.value(&rows);
        } else {
            let cells: Vec<Vec<String>> = rows.iter().map(cells).collect();
            print_all(&table(header, &cells));
        }
    }

    /// Prints one result: a JSON object, or the lines that `text` returns.
    pub(crate) fn one<T: Serialize>(self, value: &T, text: impl Fn(&T) -> String) {
        if self.json {
            self.value(value);
        } else {
            print_all(&text(value));
        }
    }

    /// Prints text that precedes the result. JSON output has the result only.
    pub(super) fn note(self, text: &str) {
        if !self.json {
            print_all(text);
        }
    }

    fn value<T: Serialize>(self, value: &T) {
        match serde_json::to_string(value) {
            Ok(line) => print_all(&format!("{line}\n")),
            Err(error) => print_all(&format!("{{\"error\":\"{error}\"}}\n")),
        }
    }
}

/// Whether the reader of standard output has gone, as `head` does. An endless command then has to end by itself.
pub(super) fn is_closed() -> bool {
    let stdout = std::io::stdout();
    let mut polled = [PollFd::new(&stdout, PollFlags::empty())];
    rustix::event::poll(&mut polled, Some(&Timespec::default())).is_ok_and(|events| events > 0)
}

/// Writes to standard output. A closed pipe is ignored. Any other error exits the process, so that truncated output is
/// never reported as success.
pub fn print_all(text: &str) {
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            let _ = writeln!(
                std::io::stderr(),
                "weft: cannot write to standard output: {error}"
            );
            std::process::exit(Exit::Failed.code().into());
        }
        _ => {}
    }
}

/// Formats seconds since 1970 as RFC 3339, in UTC.
pub(super) fn timestamp(unix_seconds: u64) -> String {
    // The end of the year 9999, beyond which the formatter fails.
    const LATEST: u64 = 253_402_300_799;
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(unix_seconds.min(LATEST));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Formats a change in size, with its sign.
pub(super) fn signed_bytes(bytes: i64) -> String {
    let sign = if bytes < 0 { '-' } else { '+' };
    format!("{sign}{}", weft_client::format_bytes(bytes.unsigned_abs()))
}

/// Formats an estimated time in whole days.
pub(super) fn days(seconds: u64) -> String {
    match seconds / 86_400 {
        0 => "under a day".to_owned(),
        days => weft_client::format_count(days, "day"),
    }
}

/// Formats a table cell that may have no value.
pub(super) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Formats a table whose columns are aligned to their widest cell, two spaces apart. Control characters are escaped.
pub(crate) fn table(header: &[&str], rows: &[Vec<String>]) -> String {
    let escape_row = |row: &Vec<String>| row.iter().map(|cell| escape(cell)).collect();
    let rows: &Vec<Vec<String>> = &rows.iter().map(escape_row).collect();
    let width = |column: usize| {
        rows.iter()
            .filter_map(|row| row.get(column))
            .map(|cell| cell.chars().count())
            .chain([header[column].chars().count()])
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..header.len()).map(width).collect();
    let mut text = String::new();
    let header: Vec<String> = header.iter().map(|title| (*title).to_owned()).collect();
    for row in std::iter::once(&header).chain(rows) {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            line.push_str(&format!("{cell:width$}  "));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align_and_lines_have_no_trailing_space() {
        let text = table(
            &["NAME", "SIZE"],
            &[
                vec!["a".into(), "1 GiB".into()],
                vec!["longer".into(), "2".into()],
            ],
        );
        assert_eq!(text, "NAME    SIZE\na       1 GiB\nlonger  2\n");
        assert_eq!(table(&["A"], &[vec!["a\r\x1b".into()]]), "A\na\\r\\u{1b}\n");
    }
}
