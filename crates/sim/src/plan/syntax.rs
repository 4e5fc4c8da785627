//! The forms of a plan's lines, for syntax errors and for the reference in the documentation.
//!
//! In a form, a word in capitals is a placeholder, `a|b` is a choice and `[a]` is optional.

use super::{Directive, Fault};

/// Lines that apply to the whole run.
pub(crate) const HEADER_FORMS: &[&str] = &["seed N", "check NAME", "rule NAME", "set NAME VALUE"];

/// Other ways to write the `set` lines of sizes and policies.
pub(super) const SETTING_FORMS: &[&str] = &[
    "size NAME N",
    "policy announce|catch-up|pace-upkeep|check-members|fair-scheduling",
    "policy replicate-reads|coord-chooses-leader",
    "policy retain-time TIME",
    "policy retain-revisions N",
];

pub(super) const FAULT_FORM: &str = "at TIME FAULT";

pub(super) const CLIENT_FORM: &str =
    "client N home SERVER [pinned] [session TIME] [pause TIME] [attempt TIME] [operation TIME]";

pub(super) const OPERATION_FORM: &str = "client N after|reserve TIME OPERATION";

/// Replacements for `OPERATION`.
pub(super) const OPERATION_FORMS: &[&str] = &[
    "put KEY VALUE",
    "get RANGE",
    "delete RANGE",
    "stale-get RANGE",
    "past-get RANGE BACK",
    "swap KEY VALUE",
    "compact BACK",
    "together STEP [+ STEP]...",
];

const PLACEHOLDERS: &[(&str, &str)] = &[
    ("TIME", "a number and a unit, such as 500ms, 1.5s or 1m30s"),
    ("TARGET", "a server's number, leader or all"),
    ("SERVER", "a server's number"),
    ("SERVERS", "numbers of servers, such as 1,2"),
    ("FROM", "a server (s1) or a client (c1)"),
    ("TO", "a server (s1) or a client (c1)"),
    ("MEMBER", "a server's number, leader or nth-N"),
    (
        "CHANGES",
        "add-voter, add-learner, add-learner+, remove:MEMBER, promote:MEMBER or demote:MEMBER, \
         separated by commas",
    ),
    ("OFFSET", "milliseconds or a time, such as -2s"),
    ("PPM", "a clock rate; 1000000 is normal"),
    ("KEY", "one word that has no .. and does not start with #"),
    ("VALUE", "one word that does not start with #"),
    ("RANGE", "a key, or FIRST..END"),
    ("BACK", "a number of revisions before the newest that the client has seen"),
    ("STEP", "put KEY VALUE or get RANGE"),
];

impl super::Plan {
    /// The form of every line, operation and fault, such as `crash TARGET`.
    #[must_use]
    pub fn forms() -> Vec<&'static str> {
        let lines = [FAULT_FORM, CLIENT_FORM, OPERATION_FORM];
        [HEADER_FORMS, SETTING_FORMS, &lines, OPERATION_FORMS, Fault::FORMS, Directive::FORMS]
            .concat()
    }
}

/// Returns the syntax forms that match the most leading `words`. Empty if none matches.
pub(crate) fn matching(forms: &[&'static str], words: &[&str]) -> Vec<&'static str> {
    let score = |form: &str| {
        let pairs = form.split(' ').zip(words);
        pairs.take_while(|(choices, word)| choices.split('|').any(|it| it == **word)).count()
    };
    let best = forms.iter().map(|form| score(form)).max().unwrap_or(0);
    forms.iter().copied().filter(|form| best > 0 && score(form) == best).collect()
}

/// Appends the expected forms to an error, each after `prefix`, and explains their placeholders.
pub(crate) fn with_expected(reason: &str, prefix: &str, forms: &[&str]) -> String {
    let forms: Vec<String> = forms.iter().map(|form| format!("{prefix}{form}")).collect();
    let mut text = format!("{reason}\nexpected: {}", forms.join("\n      or: "));
    let is_used = |name: &str| {
        forms.iter().any(|form| form.split([' ', '|', '[', ']']).any(|word| word == name))
    };
    for (name, meaning) in PLACEHOLDERS.iter().filter(|(name, _)| is_used(name)) {
        text.push_str(&format!("\n  {name} is {meaning}"));
    }
    text
}
