//! `weft_fuzz::auth` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: weft_fuzz::write_seeds(weft_fuzz::auth::seeds),
    |data: &[u8]| weft_fuzz::auth::run(data)
);
