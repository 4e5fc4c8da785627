//! Reads the plans in `testdata`.

use std::{fs, path::Path};

/// Returns the path and the text of each plan in a folder of `testdata`. A missing folder has none,
/// because Git stores no empty folders.
pub(crate) fn plans_in(folder: &str) -> Vec<(String, String)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testdata").join(folder);
    let mut plans = Vec::new();
    if !folder.try_exists().expect("`testdata` is readable") {
        return plans;
    }
    for file in fs::read_dir(folder).expect("the folder is readable") {
        let path = file.expect("the folder is readable").path();
        assert!(path.extension().is_some_and(|it| it == "plan"), "{}", path.display());
        let text = fs::read_to_string(&path).expect("the plan is readable");
        plans.push((path.display().to_string(), text));
    }
    plans.sort();
    plans
}

/// Returns the value of `key` in a plan's header.
pub(crate) fn head<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let comments = text.lines().map_while(|line| line.strip_prefix('#'));
    let mut values = comments.filter_map(|line| line.trim().strip_prefix(key)?.strip_prefix(':'));
    values.next().map(str::trim).filter(|value| !value.is_empty())
}
