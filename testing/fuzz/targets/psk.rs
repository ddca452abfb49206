//! `weft_fuzz::psk` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: weft_fuzz::write_seeds(weft_fuzz::psk::seeds),
    |data: &[u8]| weft_fuzz::psk::run(data)
);
