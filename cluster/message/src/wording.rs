//! Tests check the wording of messages only through [`assert_says!`](crate::assert_says).
//!
//! With `WEFT_REWORD` set, a debug build turns the words of every message into capitals, and these checks ignore case. A
//! test that fails then shows that it, or the product, depends on words.

use std::fmt::Display;

/// Does nothing, unless a debug build runs with `WEFT_REWORD`.
pub(crate) fn reword(words: &mut str) {
    if cfg!(debug_assertions) && std::env::var_os("WEFT_REWORD").is_some() {
        words.make_ascii_uppercase();
    }
}

/// Asserts that a text contains each phrase. `^` and `$` stand for the text's ends, and a leading `!` forbids the phrase.
///
/// Use it only if no code, value or step says as much.
#[macro_export]
macro_rules! assert_says {
    ($text:expr, $($phrase:expr),+ $(,)?) => {
        $crate::wording::check(&$text, &[$(&$phrase),+])
    };
}

/// The implementation of [`assert_says!`](crate::assert_says).
#[track_caller]
pub fn check(text: &dyn Display, phrases: &[&dyn Display]) {
    let mut text = format!("^{text}$");
    reword(&mut text);
    for mut phrase in phrases.iter().map(ToString::to_string) {
        reword(&mut phrase);
        let holds = match phrase.strip_prefix('!') {
            Some(forbidden) => !text.contains(forbidden),
            None => text.contains(&phrase),
        };
        assert!(holds, "expected {phrase:?} in: {text}");
    }
}
