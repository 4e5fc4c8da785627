//! The operator's steps. Each returns the outcome of its start, if it has started the servers.

use std::fs;

use anyhow::{Result, ensure};

use super::{Trial, Victim};
use crate::{
    advice::{self, Advice},
    case::{Kind, Space},
    files::Files,
    observe::{Outcome, State, Tolerance, names_space},
    report::Violation,
    salvage::salvage,
    volumes,
};

const SET_ASIDE_SUFFIX: &str = ".damaged";

impl Trial {
    pub(super) fn rename_back(&mut self, with_records: bool) -> Result<Option<Outcome>> {
        if self.rename_set_aside(with_records)? {
            self.report.count("step: rename *.damaged back");
        }
        self.start().map(Some)
    }

    /// Gives the files that were set aside their old names. Returns whether there were any.
    fn rename_set_aside(&self, with_records: bool) -> Result<bool> {
        let mut has_renamed = false;
        for (victim, files) in self.victims.iter().zip(self.read_victims()?) {
            let data = &self.cluster.servers[victim.index].data;
            for path in files.0.keys() {
                let Some(stem) = path.strip_suffix(SET_ASIDE_SUFFIX) else { continue };
                let is_table = stem.ends_with("table");
                let old = if is_table { stem.to_owned() } else { format!("{stem}.rec") };
                if is_table || with_records {
                    fs::rename(data.join(path), data.join(old))?;
                    has_renamed = true;
                }
            }
        }
        Ok(has_renamed)
    }

    pub(super) fn put_back(&mut self, last: &Outcome, renames: bool) -> Result<Option<Outcome>> {
        self.provide_space()?;
        if renames {
            self.rename_set_aside(true)?;
        }
        for (victim, mut files) in self.victims.iter().zip(self.read_victims()?) {
            if last.states[victim.index].is_serving() {
                continue;
            }
            let Some(path) = self.path_to_put_back(victim, &files) else {
                self.report.count("step: not put back, because the intact file is outdated");
                return Ok(None);
            };
            files.replace(&path, &victim.intact);
            files.write(&self.cluster.servers[victim.index].data)?;
        }
        self.report.count("step: put the file back");
        // With the right files, no limit applies.
        if !last.states.iter().any(State::is_serving) {
            self.exemption = None;
        }
        let outcome = self.start_with(&Tolerance::default())?;
        if !outcome.is_serving() {
            self.report.fail(Violation::PutBackFails, outcome.to_string());
        }
        Ok(Some(outcome))
    }

    /// The file or folder whose intact copy is still the right one, if any.
    fn path_to_put_back(&self, victim: &Victim, files: &Files) -> Option<String> {
        let path = &victim.damage.path;
        let journal = self.case.setup.path("journal");
        let has_changed = |path: &str| files.at(path) != victim.damaged.at(path);
        if self.case.kind.is_in_journal() && has_changed(&journal) {
            if victim.has_had_leader {
                return None;
            }
            // A member with peers cuts its log at the damage, so one file no longer fits the rest.
            let has_peers = self.cluster.servers.len() > 1;
            return Some(if has_peers { journal } else { path.clone() });
        }
        // A server that has applied entries may have appended to its records.
        let is_records = matches!(self.case.kind, Kind::RecordSegment | Kind::RecordsFolder);
        let has_grown = files.at(path).0.iter().any(|(name, contents)| {
            let intact_size = victim.intact.bytes(name).map_or(0, <[u8]>::len);
            name.ends_with(".rec") && contents.as_ref().map_or(0, Vec::len) > intact_size
        });
        if is_records && has_grown && victim.has_had_leader {
            return None;
        }
        Some(path.clone())
    }

    pub(super) fn follow_advice(&mut self, last: &Outcome) -> Result<Option<Outcome>> {
        let mut victims = self.case.victims.iter().copied();
        let Some(index) = victims.find(|index| !last.states[*index].is_serving()) else {
            return Ok(None);
        };
        let text = match &last.states[index] {
            State::Exited { message, .. } => message.clone(),
            _ => format!("{}\n{}", self.cluster.servers[index].log.read(), last.status),
        };
        let lacked_space = self.space != Space::Ample && names_space(&text);
        self.provide_space()?;
        let serving_count = last.states.iter().filter(|state| state.is_serving()).count();
        let is_sole = last.states.len() == 1;
        let mut choices = advice::find(&text);
        if last.states[index].has_exited() && self.has_exited_to_rebuild(index) {
            choices.push(Advice::Restart);
        }
        choices.retain(|advice| match advice {
            Advice::Replace(_) => serving_count == 2,
            Advice::Recover(_) => serving_count == 0,
            Advice::Export(_) | Advice::MoveAway | Advice::Restart => true,
        });
        let Some(advice) = self.prng.pick(&choices) else {
            if lacked_space {
                self.report.count("advice: provide space");
                return self.start().map(Some);
            }
            if is_sole && last.states[index].has_exited() {
                self.report.fail(Violation::NoAdvice, text);
            } else {
                self.report.count("advice: no printed command applies");
            }
            return Ok(None);
        };
        self.report.count(format!("advice: {}", advice.name()));
        let followed = self.follow(advice, index);
        self.cluster.end_all()?;
        Ok(followed.unwrap_or_else(|error| {
            self.report.fail(Violation::AdviceFails, format!("{}: {error:#}", advice.name()));
            self.is_finished = true;
            None
        }))
    }

    fn follow(&mut self, advice: &Advice, index: usize) -> Result<Option<Outcome>> {
        let files = Files::read(&self.cluster.servers[index].data)?;
        let outcome = match advice {
            Advice::Restart => {
                let outcome = self.start()?;
                ensure!(!self.has_exited_to_rebuild(index), "{outcome}");
                return Ok(Some(outcome));
            }
            Advice::Export(words) => {
                let salvageable = salvage(&self.cluster, &files, &self.work)?;
                match advice::export(&mut self.cluster, index, words, &salvageable) {
                    // Record segments are unreadable without the table that lists their contents.
                    Err(error)
                        if self.case.kind == Kind::Table
                            && salvageable.is_empty()
                            && error.to_string().contains("no record is readable") =>
                    {
                        self.report.count("advice: export finds nothing without the table");
                    }
                    exported => exported?,
                }
                return Ok(None);
            }
            Advice::Recover(words) => {
                let salvageable = salvage(&self.cluster, &files, &self.work)?;
                self.is_finished = true;
                advice::recover(&mut self.cluster, index, words, &salvageable)?;
                return Ok(None);
            }
            Advice::Replace(words) => {
                advice::replace(&mut self.cluster, index, words)?;
                let outcome = self.await_outcome(&Tolerance::default())?;
                // The member has a new id, which the usual flags contradict.
                self.is_finished = true;
                outcome
            }
            Advice::MoveAway => {
                for victim in &self.victims {
                    let member = &self.cluster.servers[victim.index];
                    let aside = member.data.with_file_name("aside");
                    fs::rename(member.data.join(&victim.damage.path), aside)?;
                }
                self.start_with(&Tolerance::default())?
            }
        };
        ensure!(outcome.is_serving(), "{outcome}");
        Ok(Some(outcome))
    }

    fn has_exited_to_rebuild(&self, index: usize) -> bool {
        self.cluster.servers[index].log.read().contains("exiting to rebuild")
    }

    fn provide_space(&mut self) -> Result<()> {
        if let Space::Full { .. } = self.space {
            for victim in &self.victims {
                volumes::leave_full_volume(&self.cluster.servers[victim.index].data)?;
            }
        }
        self.space = Space::Ample;
        Ok(())
    }
}
