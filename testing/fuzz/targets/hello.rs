//! `weft_fuzz::hello` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: weft_fuzz::write_seeds(weft_fuzz::hello::seeds),
    |data: &[u8]| weft_fuzz::hello::run(data)
);
