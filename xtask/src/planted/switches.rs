//! Merges the simulator's planted bugs into one set of sources, so that one build serves them all.
//!
//! Each function body that a patch changes becomes
//! `if is_planted("NAME") { patched body } else { original body }`, and an environment variable
//! selects the bug. The sources are formatted by rustfmt, so indentation delimits the bodies.
//!
//! A patch that changes anything outside function bodies is rejected.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Error, Result, ensure};

use super::{Bug, Sources};

/// The environment variable that names the enabled bug.
pub(crate) const VARIABLE: &str = "KVRAFT_PLANTED_BUG";

/// The file that receives the switch. Every simulated crate depends on `base`.
const SWITCH_PATH: &str = "crates/base/src/lib.rs";

pub(crate) struct Merged {
    /// The files that differ from the tree.
    pub(crate) sources: Sources,
    /// The bugs that could not be merged, by name.
    pub(crate) rejected: BTreeMap<String, Error>,
}

/// One bug's version of a function body.
struct Variant<'a> {
    bug: &'a str,
    /// The function's position among those of its file.
    function: usize,
    body: String,
}

/// Merges the bugs that have a `check:` line.
pub(crate) fn merge(root: &Path, bugs: &[Bug]) -> Result<Merged> {
    let mut variants: BTreeMap<String, Vec<Variant<'_>>> = BTreeMap::new();
    let mut rejected = BTreeMap::new();
    for bug in bugs.iter().filter(|bug| bug.check.is_some()) {
        match variants_by_path(root, bug) {
            Ok(files) => {
                for (path, changed) in files {
                    variants.entry(path).or_default().extend(changed);
                }
            }
            Err(error) => drop(rejected.insert(bug.name.clone(), error)),
        }
    }
    variants.entry(SWITCH_PATH.to_owned()).or_default();
    let mut sources = Sources::new();
    for (path, variants) in variants {
        let mut text = with_switches(&read(root, &path)?, &variants);
        if path == SWITCH_PATH {
            text.push_str(&switch_source());
        }
        sources.insert(path, text);
    }
    Ok(Merged { sources, rejected })
}

fn switch_source() -> String {
    format!(
        "
#[allow(unused_extern_crates)]
extern crate self as kvraft_base;

static PLANTED_BUG: std::sync::LazyLock<String> =
    std::sync::LazyLock::new(|| std::env::var({VARIABLE:?}).unwrap_or_default());

#[inline]
pub fn is_planted(name: &str) -> bool {{
    *PLANTED_BUG == name
}}
"
    )
}

fn read(folder: &Path, path: &str) -> Result<String> {
    fs::read_to_string(folder.join(path)).with_context(|| format!("reading {path}"))
}

/// Applies the patch to a copy of the files that it names, and returns the changed bodies.
fn variants_by_path<'a>(root: &Path, bug: &'a Bug) -> Result<Vec<(String, Vec<Variant<'a>>)>> {
    let patch = fs::read_to_string(&bug.patch)?;
    let folder = tempfile::tempdir()?;
    let mut originals = Sources::new();
    for path in patch.lines().filter_map(|line| line.strip_prefix("+++ b/")) {
        let (text, copy) = (read(root, path)?, folder.path().join(path));
        fs::create_dir_all(copy.parent().context("the path has no parent")?)?;
        fs::write(copy, &text)?;
        originals.insert(path.to_owned(), text);
    }
    bug.apply(folder.path())?;
    let mut files = Vec::new();
    for (path, original) in originals {
        let changed = changed_bodies(&bug.name, &original, &read(folder.path(), &path)?);
        files.push((path.clone(), changed.context(path)?));
    }
    Ok(files)
}

fn changed_bodies<'a>(bug: &'a str, original: &str, patched: &str) -> Result<Vec<Variant<'a>>> {
    let (old, new) = (functions(original), functions(patched));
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
        let signature = old.signature.trim();
        let is_opaque = signature.split_once("->").is_some_and(|(_, rest)| rest.contains("impl "));
        ensure!(
            !is_opaque && !signature.contains("const fn "),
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
    /// The bytes of the lines between the braces.
    body: Range<usize>,
}

fn functions(text: &str) -> Vec<Function<'_>> {
    let mut lines = text.split_inclusive('\n').scan(0, |end, line| {
        *end += line.len();
        Some((*end - line.len()..*end, line.trim_end()))
    });
    let mut functions = Vec::new();
    while let Some((start, line)) = lines.find(|(_, line)| starts_function(line)) {
        let closing = format!("{}}}", &line[..line.len() - line.trim_start().len()]);
        let mut signature = std::iter::once((start.clone(), line)).chain(&mut lines);
        // A signature that ends in `;` or `{}` has no body lines.
        if let Some((opening, last)) = signature.find(|(_, line)| line.ends_with(['{', ';', '}']))
            && last.ends_with('{')
            && let Some((end, _)) = lines.find(|(_, line)| *line == closing)
        {
            let signature = &text[start.start..opening.end];
            functions.push(Function { signature, body: opening.end..end.start });
        }
    }
    functions
}

fn starts_function(line: &str) -> bool {
    let line = line.trim_start();
    let line = line
        .strip_prefix("pub(")
        .and_then(|rest| rest.split_once(')'))
        .map_or(line, |(_, rest)| rest);
    line.split_whitespace().find(|word| !["pub", "const", "async"].contains(word)) == Some("fn")
}

/// Returns the text before, between and after the bodies.
fn outside_bodies<'a>(text: &'a str, functions: &[Function<'_>]) -> Vec<&'a str> {
    let starts = std::iter::once(0).chain(functions.iter().map(|function| function.body.end));
    let ends = functions.iter().map(|function| function.body.start).chain([text.len()]);
    starts.zip(ends).map(|(start, end)| &text[start..end]).collect()
}

fn with_switches(original: &str, variants: &[Variant<'_>]) -> String {
    let mut text = original.to_owned();
    // Replace from the end, so that the remaining ranges stay valid.
    for (index, function) in functions(original).into_iter().enumerate().rev() {
        let branches: String = variants
            .iter()
            .filter(|variant| variant.function == index)
            .map(|Variant { bug, body, .. }| {
                format!("if kvraft_base::is_planted({bug:?}) {{\n{body}}} else ")
            })
            .collect();
        if !branches.is_empty() {
            let body = &original[function.body.clone()];
            let switch = format!("#![allow(warnings)]\n{branches}{{\n{body}}}\n");
            text.replace_range(function.body, &switch);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::{changed_bodies, merge, with_switches};
    use crate::{planted::planted, run::workspace_root};

    const SOURCE: &str = "\
const LIMIT: u8 = 1;
trait T {
    fn declared(&self);
    fn empty() {}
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
    fn every_simulator_patch_can_be_merged() {
        let root = workspace_root();
        let bugs = planted(&root, &[]).unwrap();
        let merged = merge(&root, &bugs).unwrap();
        let errors = merged.rejected.iter().map(|(name, error)| format!("{name}: {error:#}\n"));
        assert!(merged.rejected.is_empty(), "{}", errors.collect::<String>());
        for bug in bugs.iter().filter(|bug| bug.check.is_some()) {
            let switch = format!("is_planted({:?})", bug.name);
            assert!(merged.sources.values().any(|text| text.contains(&switch)), "{}", bug.name);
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
            "#![allow(warnings)]\nif kvraft_base::is_planted(\"x\") {{\n{}}} \
             else if kvraft_base::is_planted(\"y\") {{\n{}}} else {{\n{}}}\n",
            body("two"),
            body("six"),
            body("one"),
        );
        assert_eq!(with_switches(SOURCE, &variants), SOURCE.replace(&body("one"), &switch));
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
