//! Compares an interface with its list in `testdata/released/api`.
//!
//! In a list, each probe, such as a command line, is followed by the indented facts that the last
//! release showed for it. With `KVRAFT_RECORD=1`, a comparison that passes adds the new facts.

use std::{collections::BTreeSet, fs, path::Path};

pub(crate) type Facts = BTreeSet<String>;

/// Runs the probes of a list in order, and panics if one no longer shows a released fact.
/// `observe` receives a probe and its released facts, and returns the current ones.
pub(crate) fn assert_kept(list: &str, mut observe: impl FnMut(&str, &Facts) -> Facts) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("a workspace");
    let path = root.join("testdata/released/api").join(list);
    let text = fs::read_to_string(&path).expect("the list exists");
    let is_recording = std::env::var_os("KVRAFT_RECORD").is_some();
    let mut recorded = String::new();
    let mut lost = String::new();
    let mut lines = text.lines().peekable();
    while let Some(probe) = lines.next() {
        recorded += &format!("{probe}\n");
        if probe.starts_with('#') {
            continue;
        }
        let released = std::iter::from_fn(|| lines.next_if(|line| line.starts_with("  ")));
        let released: Facts = released.map(|line| line[2..].to_owned()).collect();
        assert!(is_recording || !released.is_empty(), "{list}: record the facts of `{probe}`");
        let current = observe(probe, &released);
        let missing: Vec<_> = released.difference(&current).collect();
        if !missing.is_empty() {
            let new: Vec<_> = current.difference(&released).collect();
            lost += &format!("`{probe}` lost {missing:#?}\nand gained {new:#?}\n");
        }
        recorded.extend(current.iter().map(|fact| format!("  {fact}\n")));
    }
    assert!(
        lost.is_empty(),
        "{lost}Everything in testdata/released/api/{list} was released and must keep working. \
         Restore it; a new name can be added beside the old one."
    );
    if is_recording {
        fs::write(&path, recorded).expect("the list is writable");
    }
}
