//! `weft_fuzz::credential` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: weft_fuzz::write_seeds(weft_fuzz::credential::seeds),
    |data: &[u8]| weft_fuzz::credential::run(data)
);
