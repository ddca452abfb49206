//! `weft_fuzz::services` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: weft_fuzz::write_seeds(weft_fuzz::services::seeds),
    |data: &[u8]| weft_fuzz::services::run(data)
);
