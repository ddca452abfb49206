//! `weft_fuzz::rdma` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: weft_fuzz::write_seeds(weft_fuzz::rdma::seeds),
    |data: &[u8]| weft_fuzz::rdma::run(data)
);
