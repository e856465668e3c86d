//! Fuzzes the RDB data of Redis Search: `cd tests && cargo fuzz run -s none search_data`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    eagle_tests::fuzz::search_data(data);
});
