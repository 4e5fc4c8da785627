use std::{collections::BTreeMap, time::Duration};

use kvraft_sim::{
    DiskError, Endpoint, MemberId, Prng,
    stage::{Asked, Broken, Heard, Line, Played, Script, StageConfig, Step, System, play},
};

/// A server that echoes each message.
struct Echo;

impl System for Echo {
    type Operation = u64;
    type Answer = u64;
    type Message = u64;
    type Server = ();
    type Client = ();

    fn draw(&self, _client: u64, number: u64, _prng: &mut Prng) -> u64 {
        number
    }

    fn start(&self, _step: &mut Step<'_, Self>) -> Result<(), DiskError> {
        Ok(())
    }

    fn serve(
        &self,
        _server: &mut (),
        heard: Heard<Self>,
        step: &mut Step<'_, Self>,
    ) -> Result<(), DiskError> {
        if let Heard::Message { from, message } = heard {
            step.send(from, message);
        }
        Ok(())
    }

    fn client(&self, _number: u64) {}

    fn act(&self, _client: &mut (), heard: Heard<Self>, step: &mut Step<'_, Self>) {
        match heard {
            Heard::Ask(number) => step.send(Endpoint::Server(MemberId(1)), number),
            Heard::Message { message, .. } => step.answer(message),
            Heard::Wake => {}
        }
    }

    fn check(&self, _servers: &BTreeMap<MemberId, &()>) -> Result<(), Broken> {
        Ok(())
    }

    fn judge(&self, _calls: &[Asked<Self>]) -> Result<(), Broken> {
        Ok(())
    }
}

/// A `System` written against the first public API still runs. The script injects no faults, so its
/// single call completes immediately.
#[test]
fn system_of_that_time_is_played() {
    let config = StageConfig { faults_until: Duration::from_secs(1), ..StageConfig::plain() };
    let line = Line { client: 1, after: Duration::ZERO, operation: 7 };
    let script = Script { seed: 1, check: None, config, lines: vec![line], faults: Vec::new() };
    let played: Played<Echo> = play(&Echo, &script);
    assert_eq!(played.broken, None);
    assert_eq!(played.calls[0].op, (7, Some(7)));
}
