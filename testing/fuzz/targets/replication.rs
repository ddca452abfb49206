//! `weft_fuzz::replication` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: weft_fuzz::write_seeds(weft_fuzz::replication::seeds),
    |data: &[u8]| weft_fuzz::replication::run(data)
);
