//! Checks that a flight recording and its redacted copy replay completely, and without a divergence.

use kvraft_kv::Redaction;
use kvraft_replica::flight::{NamedSegment, Segment, redacted, replay};

use crate::{
    types::{Counter, Rule},
    wording::plain,
    world::{Findings, Flight, Notice, Observer, World},
};

pub(crate) struct Flights;

impl Observer for Flights {
    fn observe(&mut self, _: &World, notice: &Notice<'_>, out: &mut Findings) {
        let Some(flight) = notice.report::<Flight>().filter(|it| it.turn_count > 0) else { return };
        out.counts.add(Counter::FlightRecordingReplayed, 1);
        let hides_keys = flight.turn_count.is_multiple_of(2);
        let redaction = if hides_keys { Redaction::KeysAndValues } else { Redaction::Values };
        for redaction in [None, Some(redaction)] {
            if let Err(error) = check(flight, redaction) {
                let detail =
                    format!("server {}, with redaction {}: {error}", flight.id, plain(&redaction));
                out.fail(Rule::FlightRecordingReplays, detail);
            }
        }
    }
}

fn check(flight: &Flight, redaction: Option<Redaction>) -> Result<(), Box<dyn std::error::Error>> {
    let mut segments = Vec::new();
    for file in &flight.files {
        let mut segment = Segment::read(&file.clone().into())?;
        if let Some(redaction) = redaction {
            segment = Segment::read(&redacted(&segment, redaction)?.into())?;
        }
        segments.push(NamedSegment { name: format!("file {}", segment.header.number), segment });
    }
    let mut seen_count = 0;
    let outcome = replay(&segments, Flight::SOFTWARE, drop, |_| seen_count += 1);
    // The only note states that the recording lacks the state machine.
    let is_complete = [outcome.turns, outcome.compared, seen_count] == [flight.turn_count; 3]
        && outcome.borders + 1 == segments.len() as u64
        && outcome.notes.len() == 1;
    if is_complete && outcome.divergence.is_none() {
        return Ok(());
    }
    Err(format!("{} turns replay as {}", flight.turn_count, plain(&outcome)).into())
}
