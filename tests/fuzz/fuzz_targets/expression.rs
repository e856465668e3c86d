//! Fuzzes aggregate expressions: `cd tests && cargo fuzz run -s none expression`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    eagle_tests::fuzz::expression(data);
});
