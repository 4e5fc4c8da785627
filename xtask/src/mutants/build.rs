//! Builds the first draws that compile into one binary, together with the planted bugs.
//!
//! All draws are type-checked at once. Each error removes the switch that contains it, and the check
//! repeats until it passes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use cargo_metadata::{Message, diagnostic::DiagnosticLevel};

use super::sample::Mutant;
use crate::planted::switches::{Switches, switch_at};
use crate::planted::{Scratch, Sources, planted};

/// Returns the binary and its `count` mutants.
pub(super) fn build<'a>(
    root: &Path,
    draws: &'a [Mutant],
    count: usize,
) -> Result<(PathBuf, Vec<&'a Mutant>)> {
    let bugs = planted(root, &[])?;
    let (mut switches, rejected) = Switches::of_bugs(root, &bugs);
    for (name, error) in rejected {
        eprintln!("warning: the build omits {name}: {error:#}");
    }
    let mut skipped = BTreeMap::new();
    for Mutant { id, path, text, .. } in draws {
        if switches.add(id, path, text).is_err() {
            skipped.insert(id.clone(), "cannot have a switch");
        }
    }
    loop {
        let errors = compile_errors(root, &switches.sources()?)?;
        if errors.is_empty() {
            break;
        }
        for (name, error) in errors {
            if bugs.iter().any(|bug| bug.name == name) {
                eprintln!("warning: the build omits {name}: {error}");
            }
            switches.remove(&name);
            skipped.insert(name, "does not compile");
        }
    }
    let mut sample = Vec::new();
    for mutant in draws {
        match skipped.get(&mutant.id) {
            _ if sample.len() == count => switches.remove(&mutant.id),
            Some(reason) => println!("replaced, because it {reason}: {}", mutant.name),
            None => sample.push(mutant),
        }
    }
    ensure!(sample.len() == count, "only {} of {} draws compile", sample.len(), draws.len());
    let scratch = Scratch::with_sources(root, &switches.sources()?)?;
    Ok((scratch.build("kvraft-hunt", "hunt")?, sample))
}

/// Returns a compiler error for each switch that has one. Fails if all errors are elsewhere.
fn compile_errors(root: &Path, sources: &Sources) -> Result<BTreeMap<String, String>> {
    let mut command = Scratch::with_sources(root, sources)?.cargo("check", "kvraft-sim");
    let output = command.args(["--keep-going", "--message-format=json"]).output()?;
    let mut errors = BTreeMap::new();
    let mut log = String::from_utf8_lossy(&output.stderr).into_owned();
    for message in Message::parse_stream(output.stdout.as_slice()) {
        let Message::CompilerMessage(message) = message? else { continue };
        let error = message.message;
        if error.level != DiagnosticLevel::Error {
            continue;
        }
        // An error inside a macro belongs to the macro's call.
        let primary = error.spans.iter().find(|span| span.is_primary);
        let name = std::iter::successors(primary, |span| Some(&span.expansion.as_ref()?.span))
            .find_map(|span| switch_at(sources.get(&span.file_name)?, span.line_start));
        log.push_str(&error.to_string());
        errors.extend(name.map(|name| (name.to_owned(), error.to_string())));
    }
    ensure!(output.status.success() || !errors.is_empty(), "the tree does not compile:\n{log}");
    Ok(errors)
}
