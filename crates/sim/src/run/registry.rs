//! All registered workloads and faults, and the lines that they add to the syntax of plans.

use std::str::FromStr;

use crate::{
    checks, faults,
    plan::{Plan, PlanError, PlanReader, Words, read_lines, with_expected},
    types::Sizes,
    workloads,
    world::{REQUEST_MEMORY, Registration, SLOW_READS},
};

const SIZES: Registration = Registration {
    forms: Sizes::FORMS,
    validate: |line| Words::validate(line, Sizes::parse),
    draw: Sizes::draw,
    ..Registration::EMPTY
};

/// The registrations, in the order in which they are drawn and created. Workloads adapt to the
/// lasting conditions, and sizes to the workloads' data.
pub(crate) fn registrations() -> impl Iterator<Item = &'static Registration> {
    faults::ALL.iter().chain(workloads::ALL).chain(checks::REGISTRATIONS).chain([
        &SLOW_READS,
        &REQUEST_MEMORY,
        &SIZES,
    ])
}

/// Checks a line of a registered workload or fault. Returns `None` for any other line.
pub(crate) fn validate_line(line: &str) -> Option<Result<(), String>> {
    let words: Vec<_> = line.split_whitespace().collect();
    let is_owner = |it: &&Registration| {
        it.forms.first().is_some_and(|form| form.split(' ').next() == words.first().copied())
    };
    let owner = registrations().find(is_owner)?;
    Some((owner.validate)(line).map_err(|reason| {
        let names_word = |form: &&str| {
            form.split([' ', '|']).skip(1).any(|it| words.iter().take(4).any(|word| *word == it))
        };
        let forms: Vec<_> = owner.forms.iter().copied().filter(names_word).collect();
        with_expected(&reason, "", if forms.is_empty() { owner.forms } else { &forms })
    }))
}

impl Plan {
    /// The form of every line, operation and fault, such as `crash TARGET`.
    #[must_use]
    pub fn forms() -> Vec<&'static str> {
        let registered = registrations().flat_map(|it| it.forms).copied();
        Self::basic_forms().into_iter().chain(registered).collect()
    }
}

impl FromStr for Plan {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let mut reader = PlanReader::new(validate_line);
        read_lines(text, |statement| reader.read(statement).map(drop))?;
        Ok(reader.finish())
    }
}
