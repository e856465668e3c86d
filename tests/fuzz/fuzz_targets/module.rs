//! Fuzzes module values in RDB: `cd tests && cargo fuzz run -s none module`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    eagle_tests::fuzz::module(data);
});
