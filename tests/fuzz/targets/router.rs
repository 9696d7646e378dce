//! Fuzzes `potluck_fuzz::router`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| potluck_fuzz::router::run(data));
