//! The requirements that hold after every start.

use std::path::Path;

use anyhow::Result;

use super::Trial;
use crate::{
    case::{Kind, Mutation, Space},
    cluster::is_panic,
    files::Files,
    history::{Reading, WRITES, describe, live},
    observe::{Outcome, State, names_space},
    report::Violation,
    salvage::salvage,
    strangers::lost_users_files,
};

/// An exit message names its cause with one of these words, or with the damaged file.
const CAUSE_WORDS: [&str; 7] =
    ["damage", "corrupt", "checksum", "lost", "missing", "older copy", "journal begins after"];

impl Trial {
    pub(super) fn check_readings(&mut self, outcome: &Outcome) {
        for (number, state) in (1..).zip(&outcome.states) {
            if let State::Answers(reading) = state {
                self.check_reading(number, reading);
            }
        }
    }

    fn check_reading(&mut self, number: usize, reading: &Reading) {
        let is_one_value =
            (self.case.kind, self.case.mutation) == (Kind::RecordSegment, Mutation::Flipped);
        if is_one_value && reading.refused.len() > 1 {
            let detail = format!("m{number} refuses {:?} for one bit", reading.refused);
            self.report.fail(Violation::IntactValueRefused, detail);
        }
        let count = reading.matching_count(self.write_count);
        if count == Some(self.write_count) {
            return;
        }
        self.is_finished = true;
        if let Some(record) = reading.invented() {
            self.report.fail(Violation::WrongValue, format!("m{number}: {}", describe([record])));
        } else if let Some(exemption) = self.exemption.filter(|it| count >= Some(it.count_min)) {
            self.report.count(format!("exempted: {}", exemption.name));
        } else {
            let expected = describe(live(&WRITES[..self.write_count]).into_values());
            let detail = format!("m{number} serves {}, not {expected}", describe(&reading.records));
            self.report.fail(Violation::LostWrite, detail);
        }
    }

    pub(super) fn check_exits(&mut self, outcome: &Outcome) {
        for (member, state) in self.cluster.servers.iter().zip(&outcome.states) {
            let detail = format!("{} {state}", member.name);
            if is_panic(&member.log.read()) {
                self.report.fail(Violation::Crash, format!("{detail}\n{}", member.log.tail()));
            }
            let State::Exited { status, message } = state else { continue };
            let names_file = self.victims.iter().any(|victim| {
                let name = Path::new(&victim.damage.path).file_name().unwrap_or_default();
                message.contains(&*name.to_string_lossy())
            });
            let names_cause = names_file
                || CAUSE_WORDS.iter().any(|word| message.contains(word))
                || (self.space != Space::Ample && names_space(message));
            match status.code() {
                None => self.report.fail(Violation::Crash, detail),
                Some(code) if code == 0 || !names_cause => {
                    self.report.fail(Violation::NoCause, detail);
                }
                Some(_) => {}
            }
        }
    }

    pub(super) fn check_foreign_files_are_refused(&mut self, outcome: &Outcome) {
        let is_running = |index: &usize| !outcome.states[*index].has_exited();
        if self.case.has_foreign_owner() && self.case.victims.iter().any(is_running) {
            self.report.fail(Violation::ForeignFileAccepted, outcome.to_string());
        }
    }

    /// Checks what a start has done to the victims' files.
    pub(super) fn check_directories(&mut self, outcome: &Outcome, before: &[Files]) -> Result<()> {
        let has_serving_peer = outcome.states.iter().any(State::is_serving);
        for (place, before) in before.iter().enumerate() {
            let index = self.victims[place].index;
            let state = &outcome.states[index];
            let after = Files::read(&self.cluster.servers[index].data)?;
            let lost = lost_users_files(before, &after);
            if !lost.is_empty() {
                self.report.fail(Violation::UsersFileLost, format!("{lost:?}"));
            }
            // A running member may have learned that a peer has a copy.
            if state.is_serving() || (has_serving_peer && !state.has_exited()) {
                self.victims[place].salvageable.clear();
                continue;
            }
            self.check_unchanged(index, state, before, &after);
            self.check_salvage(place, before, &after)?;
        }
        Ok(())
    }

    /// A member that refuses to start adds, removes and changes no file.
    fn check_unchanged(&mut self, index: usize, state: &State, before: &Files, after: &Files) {
        let State::Exited { message, .. } = state else { return };
        // A server that has started has begun a term, and one without space may have tried to.
        let has_started = self.cluster.servers[index].log.read().contains(" serving ");
        if has_started || (self.space != Space::Ample && names_space(message)) {
            return;
        }
        self.report.count("refusal: compared all files");
        let changed = before.changes(after);
        if !changed.is_empty() {
            self.report.fail(Violation::FilesChanged, format!("{changed:?}; the server {state}"));
        }
    }

    /// Compares with the salvages before all earlier starts too. An operator's rename can hide
    /// files from a salvage, and the next start could then delete them unnoticed.
    fn check_salvage(&mut self, place: usize, before: &Files, after: &Files) -> Result<()> {
        let victim = &mut self.victims[place];
        if before.changes(after).is_empty() && victim.salvageable.is_empty() {
            self.report.count("salvage: a start changed no file");
            return Ok(());
        }
        self.report.count("salvage: compared before and after a start");
        victim.salvageable.extend(salvage(&self.cluster, before, &self.work)?);
        let saved = salvage(&self.cluster, after, &self.work)?;
        let name = &self.cluster.servers[victim.index].name;
        if let Some(record) =
            victim.salvageable.iter().chain(&saved).find(|it| !WRITES.contains(it))
        {
            let detail = format!("a salvage of {name} saves {}", describe([record]));
            self.report.fail(Violation::WrongValue, detail);
        }
        let lost: Vec<_> = victim.salvageable.iter().filter(|it| !saved.contains(it)).collect();
        if !lost.is_empty() {
            let detail = format!("a salvage of {name} no longer saves {}", describe(lost));
            self.report.fail(Violation::SalvageReduced, detail);
        }
        Ok(())
    }
}
