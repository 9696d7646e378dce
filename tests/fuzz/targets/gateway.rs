//! Fuzzes what the gateway parses itself.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| potluck_gateway::parse_all(data));
