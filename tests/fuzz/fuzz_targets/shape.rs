//! Fuzzes WKT: `cd tests && cargo fuzz run -s none shape`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    eagle_tests::fuzz::shape(data);
});
