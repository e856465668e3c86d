//! Fuzzes search queries: `cd tests && cargo fuzz run -s none query`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    eagle_tests::fuzz::query(data);
});
