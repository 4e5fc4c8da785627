//! Merges planted bugs and mutants into one set of sources, so that one build serves them all.
//!
//! Each function body that a patch changes becomes
//! `if is_planted!("NAME") { patched body } else { original body }`, and an environment variable
//! selects the bug.
//!
//! A patch that changes anything outside function bodies is rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Error, Result, ensure};

use super::{Bug, Sources};
use crate::outline::Outline;

/// The environment variable that names the enabled bug.
pub(crate) const VARIABLE: &str = "KVRAFT_PLANTED_BUG";

/// With this environment variable, each switch prints its name to stderr when it is first evaluated.
pub(crate) const REACH_VARIABLE: &str = "KVRAFT_PRINT_SWITCHES";
pub(crate) const REACH_PREFIX: &str = "reached ";

/// The start of the line before a changed body, and the line after it.
const BRANCH_START: &str = "if kvraft_base::is_planted!(";
const BRANCH_END: &str = "} else // end of the planted body";

/// The last two lints are errors that `cargo check` does not report.
const ALLOW: &str = "#![allow(warnings, arithmetic_overflow, unconditional_panic)]";

/// The file that receives the switch. Every simulated crate depends on `base`.
const SWITCH_PATH: &str = "crates/base/src/lib.rs";

/// The changed function bodies of a tree.
pub(crate) struct Switches<'a> {
    root: &'a Path,
    /// By path.
    variants: BTreeMap<String, Vec<Variant<'a>>>,
}

/// One bug's version of a function body.
struct Variant<'a> {
    bug: &'a str,
    /// The function's position among those of its file.
    function: usize,
    body: String,
}

impl<'a> Switches<'a> {
    /// Merges the bugs that have a `check:` line. Also returns those that cannot be merged.
    pub(crate) fn of_bugs(root: &'a Path, bugs: &'a [Bug]) -> (Self, BTreeMap<String, Error>) {
        Self::merge(root, bugs.iter().filter(|bug| bug.check.is_some()))
    }

    /// Like [`Self::of_bugs`], for the bugs that need whole servers.
    pub(crate) fn of_server_bugs(
        root: &'a Path,
        bugs: &'a [Bug],
    ) -> (Self, BTreeMap<String, Error>) {
        Self::merge(root, bugs.iter().filter(|bug| bug.needs_whole_servers()))
    }

    fn merge(
        root: &'a Path,
        bugs: impl Iterator<Item = &'a Bug>,
    ) -> (Self, BTreeMap<String, Error>) {
        let mut switches = Self { root, variants: [(SWITCH_PATH.to_owned(), Vec::new())].into() };
        let mut rejected = BTreeMap::new();
        for bug in bugs {
            if let Err(error) = switches.add_patch(bug) {
                switches.remove(&bug.name);
                rejected.insert(bug.name.clone(), error);
            }
        }
        (switches, rejected)
    }

    /// Applies the patch to a copy of the files that it names, and adds the changed bodies.
    fn add_patch(&mut self, bug: &'a Bug) -> Result<()> {
        let patch = fs::read_to_string(&bug.patch)?;
        let folder = tempfile::tempdir()?;
        let paths = BTreeSet::from_iter(patch.lines().filter_map(|it| it.strip_prefix("+++ b/")));
        for path in &paths {
            let copy = folder.path().join(path);
            fs::create_dir_all(copy.parent().context("the path has no parent")?)?;
            fs::write(copy, read(self.root, path)?)?;
        }
        bug.apply(folder.path())?;
        paths.iter().try_for_each(|path| self.add(&bug.name, path, &read(folder.path(), path)?))
    }

    /// Adds the switch `name`, which replaces the file at `path` with `changed`.
    pub(crate) fn add(&mut self, name: &'a str, path: &str, changed: &str) -> Result<()> {
        let variants = changed_bodies(name, &read(self.root, path)?, changed);
        let variants = variants.with_context(|| path.to_owned())?;
        self.variants.entry(path.to_owned()).or_default().extend(variants);
        Ok(())
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.variants.values_mut().for_each(|variants| variants.retain(|it| it.bug != name));
    }

    /// Returns the files that differ from the tree.
    pub(crate) fn sources(&self) -> Result<Sources> {
        let mut sources = Sources::new();
        for (path, variants) in &self.variants {
            let mut text = with_switches(&read(self.root, path)?, variants)?;
            if path == SWITCH_PATH {
                text.push_str(&switch_source());
            }
            sources.insert(path.clone(), text);
        }
        Ok(sources)
    }
}

/// Returns the switch whose changed body contains a line of a merged file. Lines start at 1.
pub(crate) fn switch_at(text: &str, line: usize) -> Option<&str> {
    let is_border = |line: &&str| line.starts_with(BRANCH_START) || *line == BRANCH_END;
    text.lines().take(line).filter(is_border).last()?.split('"').nth(1)
}

fn switch_source() -> String {
    format!(
        "
#[allow(unused_extern_crates)]
extern crate self as kvraft_base;

#[doc(hidden)]
pub fn read_switch(name: &str) -> bool {{
    if std::env::var_os({REACH_VARIABLE:?}).is_some() {{
        eprintln!(\"{REACH_PREFIX}{{name}}\");
    }}
    std::env::var({VARIABLE:?}).is_ok_and(|enabled| enabled == name)
}}

#[doc(hidden)]
#[macro_export]
macro_rules! is_planted {{
    ($name:literal) => {{{{
        static IS_ON: std::sync::LazyLock<bool> =
            std::sync::LazyLock::new(|| $crate::read_switch($name));
        *IS_ON
    }}}};
}}
"
    )
}

fn read(folder: &Path, path: &str) -> Result<String> {
    fs::read_to_string(folder.join(path)).with_context(|| format!("reading {path}"))
}

fn changed_bodies<'a>(bug: &'a str, original: &str, patched: &str) -> Result<Vec<Variant<'a>>> {
    let old = functions(original)?;
    let new = functions(patched)?;
    ensure!(
        outside_bodies(original, &old) == outside_bodies(patched, &new),
        "the patch changes code outside function bodies; move the change into a body"
    );
    let mut variants = Vec::new();
    for (function, (old, new)) in old.iter().zip(&new).enumerate() {
        let body = &patched[new.body.clone()];
        if original[old.body.clone()] == *body {
            continue;
        }
        let signature = old.signature;
        ensure!(
            old.can_switch,
            "a `const fn` or a function that returns `impl Trait` cannot have a switch; \
             change its caller instead: {signature}"
        );
        variants.push(Variant { bug, function, body: body.to_owned() });
    }
    Ok(variants)
}

/// A function that is not nested in another.
struct Function<'a> {
    signature: &'a str,
    /// False if the body is evaluated at compile time, or determines the return type.
    can_switch: bool,
    /// The bytes of the lines between the braces.
    body: Range<usize>,
}

/// Omits functions on a single line, because a switch consists of whole lines.
fn functions(text: &str) -> Result<Vec<Function<'_>>> {
    let mut functions = Vec::new();
    for function in Outline::parse(text)?.functions {
        let block = &text[function.block.clone()];
        if !function.is_nested
            && let Some(first) = block.find('\n')
            && let Some(last) = block.rfind('\n')
        {
            let start = function.block.start;
            functions.push(Function {
                signature: &text[function.signature],
                can_switch: !function.is_const && !function.returns_impl_trait,
                body: start + first + 1..start + last + 1,
            });
        }
    }
    Ok(functions)
}

/// Returns the text before, between and after the bodies.
fn outside_bodies<'a>(text: &'a str, functions: &[Function<'_>]) -> Vec<&'a str> {
    let starts = std::iter::once(0).chain(functions.iter().map(|function| function.body.end));
    let ends = functions.iter().map(|function| function.body.start).chain([text.len()]);
    starts.zip(ends).map(|(start, end)| &text[start..end]).collect()
}

fn with_switches(original: &str, variants: &[Variant<'_>]) -> Result<String> {
    let mut text = original.to_owned();
    // Replace from the end, so that the remaining ranges stay valid.
    for (index, function) in functions(original)?.into_iter().enumerate().rev() {
        let branches: String = variants
            .iter()
            .filter(|variant| variant.function == index)
            .map(|Variant { bug, body, .. }| {
                format!("{BRANCH_START}{bug:?}) {{\n{body}{BRANCH_END}\n")
            })
            .collect();
        if !branches.is_empty() {
            let body = &original[function.body.clone()];
            let switch = format!("{ALLOW}\n{branches}{{\n{body}}}\n");
            text.replace_range(function.body, &switch);
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::{ALLOW, BRANCH_END, Switches, changed_bodies, switch_at, with_switches};
    use crate::{planted::planted, run::workspace_root};

    const SOURCE: &str = "\
const LIMIT: u8 = 1;
trait T {
    fn declared(&self);
    fn empty() {}
}
impl S {
    pub(in crate::a) fn long(
        a: u8,
    ) -> u8 {
        fn nested() {
            one();
        }
        a
    }
}
const fn constant() -> u8 {
    2
}
fn opaque() -> impl Copy {
    3
}
";

    #[test]
    fn every_server_patch_can_be_merged() {
        let root = workspace_root();
        let bugs = planted(&root, &[]).unwrap();
        let (_, rejected) = Switches::of_server_bugs(&root, &bugs);
        assert!(rejected.is_empty(), "{rejected:?}");
    }

    #[test]
    fn every_simulator_patch_can_be_merged() {
        let root = workspace_root();
        let bugs = planted(&root, &[]).unwrap();
        let (switches, rejected) = Switches::of_bugs(&root, &bugs);
        let sources = switches.sources().unwrap();
        let errors = rejected.iter().map(|(name, error)| format!("{name}: {error:#}\n"));
        assert!(rejected.is_empty(), "{}", errors.collect::<String>());
        for bug in bugs.iter().filter(|bug| bug.check.is_some()) {
            let switch = format!("is_planted!({:?})", bug.name);
            assert!(sources.values().any(|text| text.contains(&switch)), "{}", bug.name);
        }
    }

    #[test]
    fn two_bugs_in_one_function_become_branches_before_the_original() {
        let mut variants = changed_bodies("x", SOURCE, &SOURCE.replace("one", "two")).unwrap();
        variants.extend(changed_bodies("y", SOURCE, &SOURCE.replace("one", "six")).unwrap());
        let body = |call| {
            format!("        fn nested() {{\n            {call}();\n        }}\n        a\n")
        };
        let switch = format!(
            "{ALLOW}\nif kvraft_base::is_planted!(\"x\") {{\n{}{BRANCH_END}\n\
             if kvraft_base::is_planted!(\"y\") {{\n{}{BRANCH_END}\n{{\n{}}}\n",
            body("two"),
            body("six"),
            body("one"),
        );
        assert_eq!(
            with_switches(SOURCE, &variants).unwrap(),
            SOURCE.replace(&body("one"), &switch)
        );
        let owner = |call| switch_at(&switch, switch.lines().position(|it| it.contains(call))? + 1);
        assert_eq!(["two", "six", "one"].map(owner), [Some("x"), Some("y"), None]);
    }

    #[test]
    fn changes_that_cannot_have_a_switch_are_rejected() {
        for (from, to, expected) in [
            ("= 1", "= 0", "outside function bodies"),
            ("a: u8", "mut a: u8", "outside function bodies"),
            ("    2", "    0", "const fn constant"),
            ("    3", "    0", "fn opaque"),
        ] {
            let error = changed_bodies("x", SOURCE, &SOURCE.replace(from, to)).err().unwrap();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
