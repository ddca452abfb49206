//! `weft_fuzz::text` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: weft_fuzz::write_seeds(weft_fuzz::text::seeds),
    |data: &[u8]| weft_fuzz::text::run(data)
);
