//! The list of functions that the simulator need not run.
//!
//! Each paragraph starts with its reason, in lines that begin with `#`. Every other line has a file
//! and the names of some of its functions, or only a file or folder, which stands for all of them.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::functions::Function;

pub(super) struct Listed<'a>(Vec<Entry<'a>>);

struct Entry<'a> {
    path: &'a str,
    name: Option<&'a str>,
}

impl Entry<'_> {
    fn matches(&self, function: &Function) -> bool {
        std::path::Path::new(&function.file).starts_with(self.path)
            && self.name.is_none_or(|name| name == function.name)
    }
}

impl<'a> Listed<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self> {
        let mut entries = Vec::new();
        let mut has_reason = false;
        for (number, line) in (1..).zip(text.lines()) {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [] => has_reason = false,
                ["#", ..] => has_reason = true,
                [path, ref names @ ..] => {
                    ensure!(has_reason, "line {number}: start its paragraph with `# REASON`");
                    entries.extend(names.iter().map(|name| Entry { path, name: Some(name) }));
                    if names.is_empty() {
                        entries.push(Entry { path, name: None });
                    }
                }
            }
        }
        Ok(Self(entries))
    }

    pub(super) fn contains(&self, function: &Function) -> bool {
        self.0.iter().any(|entry| entry.matches(function))
    }

    /// The entries that match none of `functions`.
    pub(super) fn matching_none(&self, functions: &[Function]) -> BTreeSet<String> {
        let unused = self.0.iter().filter(|entry| !functions.iter().any(|it| entry.matches(it)));
        unused
            .map(|it| format!("{} {}", it.path, it.name.unwrap_or_default()).trim().to_owned())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_match_only_their_functions_and_folders() {
        let listed = Listed::parse("# Reason.\na.rs A::f gone\nb/\n").unwrap();
        let functions = [("a.rs", "A::f"), ("a.rs", "f"), ("b/c.rs", "g"), ("bc.rs", "g")]
            .map(|(file, name)| Function { file: file.into(), name: name.into(), lines: 1..=1 });
        assert_eq!(functions.each_ref().map(|it| listed.contains(it)), [true, false, true, false]);
        assert_eq!(listed.matching_none(&functions), ["a.rs gone".to_owned()].into());
    }

    #[test]
    fn entry_without_a_reason_is_rejected() {
        assert!(Listed::parse("# Reason.\na.rs f\n\nb.rs g\n").is_err());
    }
}
