//! Extracts the messages from the repository's files.

use std::{
    fmt, fs,
    path::{Path, PathBuf},
};

pub(super) struct Message {
    /// Relative to the repository.
    pub(super) path: String,
    pub(super) line: usize,
    pub(super) text: String,
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path, self.line, self.text.replace('\n', " "))
    }
}

pub(super) fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

fn entries(folder: &str) -> Vec<String> {
    let entries = fs::read_dir(repository_path(folder)).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name());
    let mut paths: Vec<_> = names.map(|name| format!("{folder}/{}", name.display())).collect();
    paths.sort();
    paths
}

pub(super) fn all() -> Vec<Message> {
    let mut messages = Vec::new();
    // The program does not link `test`, whose messages advise commands of cargo.
    for folder in entries("crates").into_iter().filter(|folder| folder != "crates/test") {
        add_sources(&format!("{folder}/src"), &mut messages);
    }
    let path = "packaging/alerts.yml";
    let alerts = fs::read_to_string(repository_path(path)).unwrap();
    for (line, text) in (1..).zip(alerts.lines()) {
        if text.contains("summary:") || text.contains("runbook:") {
            messages.push(Message { path: path.to_owned(), line, text: text.trim().to_owned() });
        }
    }
    messages
}

fn add_sources(path: &str, messages: &mut Vec<Message>) {
    if path.trim_end_matches(".rs").ends_with("tests") {
        return;
    }
    if repository_path(path).is_dir() {
        entries(path).iter().for_each(|entry| add_sources(entry, messages));
    } else if path.ends_with(".rs") {
        let source = fs::read_to_string(repository_path(path)).unwrap();
        let product = source.split("\nmod tests {").next().unwrap();
        let message = |(line, text)| Message { path: path.to_owned(), line, text };
        messages.extend(literals(product).into_iter().map(message));
    }
}

/// The line and the value of each string literal, except for the texts of `--help`.
fn literals(source: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    let mut rest = source;
    while let Some(at) = rest.find(['"', '\'', '/']) {
        rest = &rest[at..];
        let before = &source[..source.len() - rest.len()];
        if rest.starts_with("//") {
            rest = rest.split_once('\n').map_or("", |(_, after)| after);
        } else if let Some(after) = ["'\"'", "'\\\"'"].iter().find_map(|it| rest.strip_prefix(it)) {
            rest = after;
        } else if let Some(opened) = rest.strip_prefix('"') {
            let (text, after) = read_string(before, opened);
            let is_help =
                ["_help = ", "about = ", "_heading = "].iter().any(|it| before.ends_with(it));
            if !is_help {
                found.push((before.matches('\n').count() + 1, text));
            }
            rest = after;
        } else {
            rest = &rest[1..];
        }
    }
    found
}

/// Takes the source on both sides of an opening quote. Returns the string and the source after it.
fn read_string<'a>(before: &str, mut rest: &'a str) -> (String, &'a str) {
    let prefix = before.trim_end_matches('#');
    if prefix.ends_with('r') {
        let (text, after) = rest.split_once(&format!("\"{}", &before[prefix.len()..])).unwrap();
        return (text.to_owned(), after);
    }
    let mut text = String::new();
    loop {
        let (plain, special) = rest.split_at(rest.find(['"', '\\']).unwrap());
        text += plain;
        if let Some(after) = special.strip_prefix('"') {
            return (text, after);
        }
        rest = &special[2..];
        match &special[1..2] {
            "\n" => rest = rest.trim_start(),
            "n" => text.push('\n'),
            other => text += other,
        }
    }
}

#[test]
fn literals_are_found_among_comments_characters_and_lifetimes() {
    let source = r##"// "no"
        f::<'a>('"', '\"', "a \"b\" // \
            c", r#"d"\"#, after_help = "no")"##;
    assert_eq!(literals(source), [(2, r#"a "b" // c"#.to_owned()), (3, r#"d"\"#.to_owned())]);
}
