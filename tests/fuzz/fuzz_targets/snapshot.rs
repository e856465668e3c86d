//! Fuzzes the RDB reader: `cd tests && cargo fuzz run -s none snapshot`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| eagle_tests::fuzz::snapshot(data));
