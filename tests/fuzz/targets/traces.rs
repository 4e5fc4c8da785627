//! Fuzzes trace files and trace tokens. The first byte selects which.

#![no_main]

use kvraft_fuzzing::read_bounded;
use kvraft_trace::{
    convert::run_of_log, perfetto, record::Log, rules::judge, shiviz, text, token::Token,
    verify::verify,
};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| read_bounded(data, |bytes| match bytes.split_first() {
    Some((0, token)) => {
        if let Ok(token) = Token::decode(token) {
            assert_eq!(Token::decode(&token.encode()), Ok(token));
        }
    }
    Some(_) => trace(bytes),
    None => {}
}));

fn trace(bytes: &[u8]) {
    let Ok(log) = Log::read(bytes) else { return };
    drop((verify(&log), judge(&log), shiviz::windows(&log, 5).map(Vec::from_iter)));
    let again = Log::read(log.to_json_lines().as_bytes()).expect("a serialized log must parse");
    assert_eq!(again.records, log.records);
    if let Ok(run) = run_of_log(log, "a trace") {
        assert_eq!(run.check(), Ok(()));
        drop((text::write(&run), perfetto::write(&run, &mut std::io::sink())));
    }
}
