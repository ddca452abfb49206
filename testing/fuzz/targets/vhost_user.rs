//! `weft_fuzz::vhost_user` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: weft_fuzz::write_seeds(weft_fuzz::vhost_user::seeds),
    |data: &[u8]| weft_fuzz::vhost_user::run(data)
);
