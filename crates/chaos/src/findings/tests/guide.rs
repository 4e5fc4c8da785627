//! Checks the guide that findings link to.

use std::{fs, path::Path};

use crate::findings::{GUIDE_PATH, Mistake};

fn unindented(code: &str) -> String {
    code.lines().map(str::trim_start).collect::<Vec<_>>().join("\n")
}

#[test]
fn each_mistake_has_a_section_with_code_from_the_tested_programs() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let folders = ["tests/conformance/mistakes", "tests/conformance/mistakes/python"];
    let files = folders.iter().flat_map(|folder| fs::read_dir(root.join(folder)).unwrap());
    let sources: String = files.flat_map(|file| fs::read_to_string(file.unwrap().path())).collect();
    let sources = unindented(&sources);
    let guide = fs::read_to_string(root.join(GUIDE_PATH)).unwrap();
    for name in Mistake::ALL.map(Mistake::name) {
        let section = guide.split("\n## ").find(|it| it.lines().next() == Some(name)).expect(name);
        let blocks: Vec<_> = section.split("```").skip(1).step_by(2).collect();
        assert!(!blocks.is_empty(), "{name} has no code");
        for block in blocks {
            let (_language, code) = block.split_once('\n').unwrap();
            assert!(sources.contains(&unindented(code)), "no program contains:\n{code}");
        }
    }
}
