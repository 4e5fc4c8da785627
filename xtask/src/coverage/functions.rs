//! Finds the functions of crates, without their tests.
//!
//! LLVM's own list has mangled names, and lacks the object files that the linker has dropped.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::Path;

use anyhow::{Context, Result};

use crate::outline::Outline;

pub(super) struct Function {
    /// The path below `crates`.
    pub(super) file: String,
    /// `name`, or `Type::name`.
    pub(super) name: String,
    pub(super) lines: RangeInclusive<usize>,
}

impl Function {
    /// Any line counts, because LLVM may derive the first line's count from the function's exits,
    /// which a killed process never reaches.
    pub(super) fn has_run(&self, executed: &BTreeSet<(String, usize)>) -> bool {
        self.lines.clone().any(|line| executed.contains(&(self.file.clone(), line)))
    }
}

impl fmt::Display for Function {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", self.file, self.name)
    }
}

pub(super) fn of_all_crates(folder: &Path) -> Result<Vec<Function>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    of_crates(folder, &names)
}

pub(super) fn of_crates(folder: &Path, names: &[impl fmt::Display]) -> Result<Vec<Function>> {
    let root_file = |name| {
        let main = format!("{name}/src/main.rs");
        if folder.join(&main).exists() { main } else { format!("{name}/src/lib.rs") }
    };
    let mut files: Vec<_> = names.iter().map(root_file).collect();
    let mut functions = Vec::new();
    while let Some(file) = files.pop() {
        let text = std::fs::read_to_string(folder.join(&file)).with_context(|| file.clone())?;
        let parent =
            ["/lib.rs", "/main.rs", "/mod.rs", ".rs"].iter().find_map(|it| file.strip_suffix(it));
        for module in scan(&file, &text, &mut functions)? {
            let path = format!("{}/{module}", parent.expect("the file ends with .rs"));
            let is_nested = folder.join(&path).join("mod.rs").exists();
            files.push(path + if is_nested { "/mod.rs" } else { ".rs" });
        }
    }
    functions.sort_by(|a, b| a.file.cmp(&b.file));
    Ok(functions)
}

/// Adds a file's functions, and returns the names of its modules that have their own files.
fn scan(file: &str, text: &str, functions: &mut Vec<Function>) -> Result<Vec<String>> {
    let outline = Outline::parse(text).with_context(|| format!("parsing {file}"))?;
    for found in outline.functions.into_iter().filter(|it| !it.is_test_only) {
        functions.push(Function { file: file.to_owned(), name: found.name, lines: found.lines });
    }
    Ok(outline.modules)
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_crates_include_the_program_and_conditional_modules() {
        let functions = super::of_all_crates(&crate::run::workspace_root().join("crates")).unwrap();
        let has = |path: &str| functions.iter().any(|it| it.file.contains(path));
        assert!(has("cli/src/main.rs") && has("test/src/kernel"));
        assert!(!has("server/src/fuzzing.rs") && !has("gateway/fuzzing.rs"));
    }

    #[test]
    fn functions_with_bodies_are_found_outside_tests() {
        let text = "pub(crate) mod a;\n#[cfg(test)]\nmod b;\n\
            impl<T: Into<u8>> From<T> for A<T> {\n    fn from(\n        t: T,\n    ) {\n    }\n\
            \x20   #[cfg(test)]\n    fn helper() {\n        f();\n    }\n}\n\
            trait B {\n    fn declared();\n    fn provided() {}\n}\n\
            impl Eq for A {}\npub(in crate::a) const fn free<T>() {\n}\n";
        let mut functions = Vec::new();
        assert_eq!(super::scan("x.rs", text, &mut functions).unwrap(), ["a"]);
        let found: Vec<_> = functions.iter().map(|it| (&*it.name, *it.lines.start())).collect();
        assert_eq!(found, [("A::from", 5), ("B::provided", 16), ("free", 19)]);
    }
}
