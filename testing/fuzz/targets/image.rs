//! `weft_fuzz::image` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: weft_fuzz::write_seeds(weft_fuzz::image::seeds),
    |data: &[u8]| weft_fuzz::image::run(data)
);
