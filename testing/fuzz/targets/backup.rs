//! `weft_fuzz::backup` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: weft_fuzz::write_seeds(weft_fuzz::backup::seeds),
    |data: &[u8]| weft_fuzz::backup::run(data)
);
