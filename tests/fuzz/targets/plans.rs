//! Fuzzes the parser of simulator plans.

#![no_main]

use kvraft_fuzzing::read_bounded;
use kvraft_sim::Scenario;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| read_bounded(data, |bytes| {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(scenario) = text.parse::<Scenario>() {
        assert_eq!(scenario.validate(), Ok(()));
        assert_eq!(scenario.to_string().parse(), Ok(scenario));
    }
}));
