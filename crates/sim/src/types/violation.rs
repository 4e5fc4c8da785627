//! The report of a violated rule.

use std::fmt;

use super::Rule;

/// A violated rule, with the evidence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The narrowest rule that was violated.
    pub rule: Rule,
    /// The check under which the violation is reported. It is usually [`Rule::check`], but may be
    /// more specific, such as `rights-hold` for a wrong response that denies a request.
    pub check: Rule,
    /// A description of the failure and the servers or clients involved.
    detail: String,
}

impl Violation {
    pub(crate) fn new(rule: Rule, detail: impl Into<String>) -> Self {
        Self { rule, check: rule.check(), detail: detail.into() }
    }

    /// Reports the violation under another check. A narrower rule is kept.
    pub(crate) fn under(self, check: Rule) -> Self {
        Self { rule: self.narrow_rule().unwrap_or(check), check, ..self }
    }

    /// Rewrites the description, for example to name the server.
    pub(crate) fn map_detail(self, rewrite: impl FnOnce(String) -> String) -> Self {
        Self { detail: rewrite(self.detail), ..self }
    }

    /// The rule, unless it is a whole check.
    pub(crate) fn narrow_rule(&self) -> Option<Rule> {
        Some(self.rule).filter(|rule| !rule.is_check())
    }

    /// The description of the failure, after the name of a rule that is narrower than the check.
    #[must_use]
    pub fn message(&self) -> String {
        match self.narrow_rule() {
            Some(rule) => format!("{rule}: {}", self.detail),
            None => self.detail.clone(),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.check, self.message())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_names_the_check_and_a_narrower_rule() {
        let wide = Violation::new(Rule::Progress, "wrong");
        let narrow = Violation::new(Rule::FailureHasACause, "wrong");
        assert_eq!(wide.to_string(), "progress: wrong");
        assert_eq!(narrow.to_string(), "progress: failure-has-a-cause: wrong");
    }

    #[test]
    fn another_check_replaces_only_a_rule_that_is_a_check() {
        let moved = |rule| Violation::new(rule, "wrong").under(Rule::Recovery);
        assert_eq!(moved(Rule::Progress), Violation::new(Rule::Recovery, "wrong"));
        assert_eq!(
            moved(Rule::FailureHasACause).to_string(),
            "recovery: failure-has-a-cause: wrong"
        );
    }
}
