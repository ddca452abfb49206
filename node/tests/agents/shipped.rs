//! What the program that is shipped must not contain.

use crate::common::binary;

/// The word that `weft_proto::deliberate` leaves in every program with its switch.
const MARK: &[u8] = b"weft-deliberate-bugs-are-compiled-in";

#[test]
fn the_program_has_no_switch_for_deliberate_bugs() {
    let program = std::fs::read(binary()).unwrap();
    assert!(program.len() > 1 << 20, "a whole program");
    assert_eq!(memchr::memmem::find(&program, MARK), None);
}
