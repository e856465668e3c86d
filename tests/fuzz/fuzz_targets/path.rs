//! Fuzzes JSONPath: `cd tests && cargo fuzz run -s none path`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    eagle_tests::fuzz::path(data);
});
