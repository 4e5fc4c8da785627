//! The commands in the documents, for tests that run them.

use std::fs;

use crate::repository_path;

/// Returns the code blocks of a document that are in `language`, without their list indentation.
pub fn code_blocks(document: &str, language: &str) -> Vec<String> {
    let text = fs::read_to_string(repository_path(document)).expect("the document exists");
    let mut lines = text.lines();
    let mut blocks = Vec::new();
    while let Some(line) = lines.next() {
        let Some((indent, tag)) = line.split_once("```") else { continue };
        let body = lines.by_ref().take_while(|line| line.trim() != "```");
        let body = body.map(|line| format!("{}\n", line.strip_prefix(indent).unwrap_or(line)));
        let body: String = body.collect();
        if tag == language {
            blocks.push(body);
        }
    }
    blocks
}

/// Applies the replacements in order. Each must match, because a script that keeps a fixed port or
/// path of the document would disturb other programs.
#[track_caller]
pub fn substitute(script: &str, replacements: &[(&str, &str)]) -> String {
    let mut script = script.to_owned();
    for (old, new) in replacements {
        assert!(script.contains(old), "{old:?} is not in:\n{script}");
        script = script.replace(old, new);
    }
    script
}
