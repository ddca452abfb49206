//! The test that every filter must pass.

use crate::{Access, BLOCK_BYTES, Block, Factory, Filter, Operation, Setup};

/// The first blocks, those around 32 bits, and the last one of the largest volume.
const NUMBERS: [u64; 6] = [0, 1, 255, (1 << 32) - 1, 1 << 32, (1 << 38) - 1];

/// Checks that the filter with these parameters cannot lose data, and takes any command.
///
/// # Panics
/// If it does not conform. The message names the rule.
pub fn conformance(factory: &Factory, parameters: &[(&str, &str)]) {
    let name = factory.name;
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    assert!(
        (1..=32).contains(&name.len()) && name.bytes().all(is_allowed),
        "the name `{name}` must have 1 to 32 lower-case letters, digits and `-`"
    );
    let create = |volume| match (factory.create)(&Setup::new(volume, parameters.iter().copied())) {
        Ok(filter) => filter,
        Err(error) => panic!("filter {name} refuses its parameters: {error}"),
    };
    let unknown = parameters.iter().copied().chain([("no-such-parameter", "1")]);
    assert!(
        (factory.create)(&Setup::new("volume", unknown)).is_err(),
        "filter {name} must refuse a parameter that it does not know; call `Setup::expect_only`"
    );
    // The second stands for the next owner's, after a rename, and has seen no command.
    let used = create("volume");
    let fresh = create("renamed");
    take_commands(&*used);
    assert_eq!(
        used.transforms(),
        fresh.transforms(),
        "`transforms` must not change"
    );
    for number in NUMBERS {
        for contents in samples() {
            check_block(&*used, &*fresh, number, &contents);
        }
    }
}

fn take_commands(filter: &dyn Filter) {
    filter.status();
    for operation in [Operation::Read, Operation::Write, Operation::Zero] {
        for first_block in NUMBERS {
            filter.admit(&Access::new(operation, first_block, 1));
        }
        filter.admit(&Access::new(operation, 0, 256));
    }
    filter.admit(&Access::new(Operation::Zero, 0, 1 << 38));
    filter.admit(&Access {
        is_of_snapshot: true,
        ..Access::new(Operation::Read, 1, 256)
    });
    filter.status();
}

fn check_block(used: &dyn Filter, fresh: &dyn Filter, number: u64, contents: &Block) {
    let apply = |step: &dyn Fn(&mut Block), mut block: Block| {
        step(&mut block);
        block
    };
    let stored = apply(&|block| used.encode(number, block), *contents);
    assert!(
        used.transforms() || stored == *contents,
        "`encode` changes block {number}, so `transforms` must return true"
    );
    assert!(
        apply(&|block| fresh.encode(number, block), *contents) == stored,
        "`encode` of block {number} must depend only on its number, its contents and the parameters"
    );
    assert!(
        apply(&|block| fresh.decode(number, block), stored) == *contents,
        "`decode` of block {number} must undo `encode`"
    );
    let decoded = apply(&|block| used.decode(number, block), *contents);
    assert!(
        apply(&|block| fresh.encode(number, block), decoded) == *contents,
        "`encode` of block {number} must undo `decode`"
    );
}

fn samples() -> Vec<Block> {
    let mut all = vec![
        [0; BLOCK_BYTES],
        [0xff; BLOCK_BYTES],
        std::array::from_fn(|index| index as u8),
    ];
    for index in [0, BLOCK_BYTES - 1] {
        all.push(std::array::from_fn(|other| u8::from(other == index)));
    }
    let mut state = 1_u64;
    let mut random = move |_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    };
    all.extend((0..4).map(|_| std::array::from_fn(&mut random)));
    all
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Inverts each byte, with the defect that the parameter `defect` names.
    struct Invert {
        defect: String,
        volume: String,
        commands: Cell<u8>,
    }

    impl Filter for Invert {
        fn admit(&self, _: &Access) -> crate::Verdict {
            self.commands.set(self.commands.get() + 1);
            crate::Verdict::Allow
        }

        fn transforms(&self) -> bool {
            self.defect != "undeclared"
        }

        fn encode(&self, number: u64, block: &mut Block) {
            self.decode(number, block);
            match self.defect.as_str() {
                "lossy" => block[9] |= 1,
                "short-number" if number >= 1 << 32 => block[0] ^= 1,
                _ => {}
            }
        }

        fn decode(&self, _: u64, block: &mut Block) {
            let mask = match self.defect.as_str() {
                "stateful" => self.commands.get(),
                "named" => self.volume.len() as u8,
                _ => 0xff,
            };
            block.iter_mut().for_each(|byte| *byte ^= mask);
        }
    }

    const INVERT: Factory = Factory::new("invert", 1, |setup| {
        let defect: String = setup.get("defect")?.unwrap_or_default();
        if defect != "lax" {
            setup.expect_only(&["defect"])?;
        }
        Ok(Box::new(Invert {
            defect,
            volume: setup.volume.clone(),
            commands: Cell::new(0),
        }))
    });

    #[test]
    fn each_defect_is_named() {
        conformance(&INVERT, &[]);
        for (defect, rule) in [
            ("lax", "does not know"),
            ("undeclared", "`transforms` must return true"),
            ("stateful", "must depend only"),
            ("named", "must depend only"),
            ("lossy", "must undo"),
            ("short-number", "block 4294967296 must undo"),
        ] {
            let panic = std::panic::catch_unwind(|| conformance(&INVERT, &[("defect", defect)])).unwrap_err();
            let message = panic.downcast_ref::<String>().unwrap();
            assert!(message.contains(rule), "{defect}: {message}");
        }
    }
}
