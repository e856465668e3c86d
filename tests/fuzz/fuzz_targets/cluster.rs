//! Fuzzes cluster messages: `cd tests && cargo fuzz run -s none cluster`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    eagle_tests::fuzz::cluster(data);
});
