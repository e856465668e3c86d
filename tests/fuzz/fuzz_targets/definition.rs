//! Fuzzes index definitions: `cd tests && cargo fuzz run -s none definition`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    eagle_tests::fuzz::definition(data);
});
