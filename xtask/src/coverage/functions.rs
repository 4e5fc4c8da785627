//! Finds the functions of crates, without their tests. It relies on rustfmt's layout.
//!
//! LLVM's own list has mangled names, and lacks the object files that the linker has dropped.

use std::fmt;
use std::path::Path;

use anyhow::{Context, Result};

pub(super) struct Function {
    /// The path below `crates`.
    pub(super) file: String,
    /// `name`, or `Type::name`.
    pub(super) name: String,
    /// The first line of the signature.
    pub(super) line: usize,
}

impl fmt::Display for Function {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", self.file, self.name)
    }
}

pub(super) fn of_crates(folder: &Path, names: &[&str]) -> Result<Vec<Function>> {
    let mut files: Vec<_> = names.iter().map(|name| format!("{name}/src/lib.rs")).collect();
    let mut functions = Vec::new();
    while let Some(file) = files.pop() {
        let text = std::fs::read_to_string(folder.join(&file)).with_context(|| file.clone())?;
        let parent = ["/lib.rs", "/mod.rs", ".rs"].iter().find_map(|it| file.strip_suffix(it));
        for module in scan(&file, &text, &mut functions) {
            let path = format!("{}/{module}", parent.expect("the file ends with .rs"));
            let is_nested = folder.join(&path).join("mod.rs").exists();
            files.push(path + if is_nested { "/mod.rs" } else { ".rs" });
        }
    }
    functions.sort_by(|a, b| a.file.cmp(&b.file));
    Ok(functions)
}

/// Adds a file's functions, and returns the names of its modules that have their own files.
fn scan<'a>(file: &str, text: &'a str, functions: &mut Vec<Function>) -> Vec<&'a str> {
    let (mut lines, mut modules) = ((1..).zip(text.lines()), Vec::new());
    let indent = |line: &str| line.len() - line.trim_start().len();
    // The enclosing `impl` or `trait`, and its indentation.
    let mut owner = None;
    while let Some((number, line)) = lines.next() {
        let item = without_modifiers(line);
        if item == "#[cfg(test)]" {
            let is_end = |it: &str| it.ends_with([';', '}', ',']) && !it.contains("//");
            lines.find(|(_, it)| indent(it) == indent(line) && is_end(it));
        } else if let Some(module) = item.strip_prefix("mod ") {
            modules.extend(module.strip_suffix(';'));
        } else if let Some(name) = owner_name(item) {
            owner = Some((name, indent(line)));
        } else if item == "}" {
            owner.take_if(|(_, it)| *it == indent(line));
        } else if let Some(name) = item.strip_prefix("fn ").map(identifier) {
            let mut signature = std::iter::once(line).chain(lines.clone().map(|(_, it)| it));
            let end = signature.find(|it| it.ends_with(['{', '}', ';']));
            if end.is_some_and(|it| !it.ends_with(';')) {
                let name = owner.map_or_else(|| name.to_owned(), |(it, _)| format!("{it}::{name}"));
                functions.push(Function { file: file.to_owned(), name, line: number });
            }
        }
    }
    modules
}

fn without_modifiers(line: &str) -> &str {
    let line = line.trim_start();
    let restricted = line.strip_prefix("pub(").and_then(|it| it.split_once(") "));
    restricted.map_or(line, |(_, it)| it).trim_start_matches("pub ").trim_start_matches("const ")
}

/// The type or trait, if `item` opens a block of its methods.
fn owner_name(item: &str) -> Option<&str> {
    let generic = || Some(item.strip_prefix("impl<")?.split_once("> ")?.1);
    let rest = item.strip_prefix("impl ").or_else(|| item.strip_prefix("trait ")).or_else(generic);
    rest.filter(|it| !it.ends_with('}'))?.rsplit(" for ").next().map(identifier)
}

fn identifier(text: &str) -> &str {
    let mut words = text.split(|it: char| !it.is_alphanumeric() && it != '_');
    words.find(|word| !word.is_empty()).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    #[test]
    fn functions_with_bodies_are_found_outside_tests() {
        let text = "pub(crate) mod a;\n#[cfg(test)]\nmod b;\n\
            impl<T: Into<u8>> From<T> for A<T> {\n    fn from(\n        t: T,\n    ) {\n    }\n\
            \x20   #[cfg(test)]\n    fn helper() {\n        f();\n    }\n}\n\
            trait B {\n    fn declared();\n    fn provided() {}\n}\n\
            impl Eq for A {}\npub(in crate::a) const fn free<T>() {\n}\n";
        let mut functions = Vec::new();
        assert_eq!(super::scan("x.rs", text, &mut functions), ["a"]);
        let found: Vec<_> = functions.iter().map(|it| (&*it.name, it.line)).collect();
        assert_eq!(found, [("A::from", 5), ("B::provided", 16), ("free", 19)]);
    }
}
