//! Writes YAML in the layout of `kubectl get -o yaml`.
//!
//! Invariant: text is quoted unless YAML 1.1 and 1.2 both read it back as the same string.

use std::fmt::Write as _;

use serde::de::IgnoredAny;

/// Words that YAML reads as a boolean or null, in any case.
const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

#[derive(Debug)]
pub(crate) enum Node {
    /// One line of YAML, such as a number.
    Literal(String),
    Text(String),
    List(Vec<Self>),
    Map(Vec<(String, Self)>),
}

impl Node {
    /// Keeps embedded JSON on one line. Expanded, `managedFields` would be longer than its object.
    pub(crate) fn from_json(json: &[u8]) -> Option<Self> {
        let json = str::from_utf8(json).ok()?;
        serde_json::from_str::<IgnoredAny>(json).ok()?;
        let mut line = String::new();
        for letter in json.trim().chars() {
            // Valid JSON has these three only between tokens.
            push_escaped(&mut line, if "\t\n\r".contains(letter) { ' ' } else { letter });
        }
        Some(Self::Literal(line))
    }
}

pub(crate) fn document(entries: &[(String, Node)]) -> String {
    let mut out = String::new();
    write_map(&mut out, entries, 0);
    out
}

/// Writes entries at `indent`. The first continues the current line if that has begun.
fn write_map(out: &mut String, entries: &[(String, Node)], indent: usize) {
    for (key, node) in entries {
        begin_line(out, indent);
        write_scalar(out, key);
        out.push(':');
        match node {
            Node::Map(entries) if !entries.is_empty() => {
                out.push('\n');
                write_map(out, entries, indent + 2);
            }
            Node::List(items) if !items.is_empty() => {
                out.push('\n');
                write_list(out, items, indent);
            }
            node => {
                out.push(' ');
                write_inline(out, node, indent + 2);
            }
        }
    }
}

fn write_list(out: &mut String, items: &[Node], indent: usize) {
    for item in items {
        begin_line(out, indent);
        out.push_str("- ");
        write_inline(out, item, indent + 2);
    }
}

/// Writes a node that starts in the current line, and ends its last line.
fn write_inline(out: &mut String, node: &Node, indent: usize) {
    match node {
        Node::Map(entries) if !entries.is_empty() => return write_map(out, entries, indent),
        Node::List(items) if !items.is_empty() => return write_list(out, items, indent),
        Node::Map(_) => out.push_str("{}"),
        Node::List(_) => out.push_str("[]"),
        Node::Literal(line) => out.push_str(line),
        Node::Text(text) if is_block(text) => {
            out.push_str(if text.ends_with('\n') { "|" } else { "|-" });
            for line in text.lines() {
                out.push('\n');
                begin_line(out, if line.is_empty() { 0 } else { indent });
                out.push_str(line);
            }
        }
        Node::Text(text) => write_scalar(out, text),
    }
    out.push('\n');
}

fn begin_line(out: &mut String, indent: usize) {
    if out.ends_with('\n') {
        out.extend(std::iter::repeat_n(' ', indent));
    }
}

/// Whether text has several lines, and fits a block without further indicators.
fn is_block(text: &str) -> bool {
    text.contains('\n')
        && !text.starts_with(char::is_whitespace)
        && !text.ends_with("\n\n")
        && text.chars().all(|letter| is_printable(letter) || "\n\t".contains(letter))
}

fn write_scalar(out: &mut String, text: &str) {
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && text.chars().all(|it| it.is_ascii_alphanumeric() || " -_./:@+=,()".contains(it))
        && !text.ends_with([' ', ':'])
        && !text.contains(": ")
        && !KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_plain {
        return out.push_str(text);
    }
    out.push('"');
    for letter in text.chars() {
        match letter {
            '"' | '\\' => out.extend(['\\', letter]),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            letter => push_escaped(out, letter),
        }
    }
    out.push('"');
}

fn push_escaped(out: &mut String, letter: char) {
    if is_printable(letter) {
        return out.push(letter);
    }
    // Writing to a String cannot fail.
    let _ = write!(out, "\\u{:04x}", u32::from(letter));
}

fn is_printable(letter: char) -> bool {
    !letter.is_control() && !"\u{2028}\u{2029}\u{feff}\u{fffe}\u{ffff}".contains(letter)
}
