//! Runs rustdoc on versions of two small crates, of which `outer` re-exports from `inner`.
//!
//! rustdoc's JSON format changes with the compiler, so these tests need the one that CI uses.

#[path = "../src/api/compare.rs"]
mod compare;
#[path = "../src/api/exports.rs"]
mod exports;
#[path = "../src/api/listing.rs"]
mod listing;
#[path = "../src/api/render.rs"]
mod render;

use std::fs;
use std::process::Command;

use kvraft_harness::output;

use self::compare::{Listing, breaks};
use self::exports::{JSON_FLAGS, Workspace, rustdoc};

const INNER: &str = "
    mod private {
        pub struct Config { pub size: u64, pub hidden: crate::Reachable }
        pub enum Fault { Crash, Slow { factor: u64 }, }
    }
    pub use private::*;
    pub mod proto { pub struct Message { pub key: u8, } }
    pub struct Reachable { pub count: u32, }
    impl Reachable { pub fn length(&self) -> u32 { 0 } }
    pub struct Internal { pub unused: u8 }
";

const OUTER: &str = "
    pub use inner::{Config, Fault, proto};
    #[derive(Clone)] pub struct Client { state: u8 }
    impl Client { pub fn get(&self, key: &str) {} pub fn put(&self) {} }
    pub trait Reporter { fn info(&self); fn warn(&self); }
    pub struct Totals { pub seeds: u64 }
    pub struct Options { pub verbose: bool, }
    pub enum Lane { Control }
    #[non_exhaustive] pub enum Error { Closed, }
    pub fn connect() -> Client { todo!() }
";

/// Lists the API after replacing each `(old, new)` in the sources.
fn list(edits: &[(&str, &str)], released: &Listing) -> Listing {
    let mut sources = [INNER, OUTER].map(str::to_owned);
    for (old, new) in edits {
        let source = sources.iter_mut().find(|source| source.contains(old)).expect(old);
        *source = source.replacen(old, new, 1);
    }
    let folder = tempfile::tempdir().expect("a temporary folder");
    let run = |mut command: Command, arguments: &str| {
        command.current_dir(&folder).args(["--edition=2024", "--crate-type=lib"]);
        output(command.args(arguments.split(' '))).expect(arguments);
    };
    fs::write(folder.path().join("inner.rs"), &sources[0]).expect("the folder is writable");
    fs::write(folder.path().join("outer.rs"), &sources[1]).expect("the folder is writable");
    run(Command::new("rustc"), "inner.rs --emit=metadata");
    run(rustdoc(), &format!("inner.rs {JSON_FLAGS}"));
    run(rustdoc(), &format!("outer.rs --extern=inner=libinner.rmeta {JSON_FLAGS}"));
    let files = ["doc/inner.json", "doc/outer.json"].map(|file| folder.path().join(file));
    let workspace = Workspace::read(&files).expect("the format is known");
    listing::list(&workspace, &["outer"], released).expect("the exports are resolved")
}

/// The first line of each message that the edits cause.
fn messages(edits: &[(&str, &str)]) -> Vec<String> {
    let text = list(&[], &Listing::default()).to_string();
    let released: Listing = text.parse().expect("a listing can be read back");
    assert!(released.fact_count() > 0);
    let breaks = breaks(&released, &list(edits, &released));
    breaks.iter().map(|text| text.lines().next().unwrap_or_default().to_owned()).collect()
}

#[test]
fn each_break_is_reported() {
    let messages = messages(&[
        ("pub size: u64", "pub size: u32"),
        ("Crash,", "Crash, Kill,"),
        ("factor: u64", "factor: u64, lasts: u64"),
        ("pub key: u8,", "pub key: u8, pub lease: u8,"),
        ("pub fn length", "pub fn duration"),
        ("#[derive(Clone)]", ""),
        ("state: u8", "state: std::cell::Cell<u8>"),
        ("key: &str", "key: String"),
        ("pub fn put(&self) {}", ""),
        ("fn info(&self);", "fn info(&self); fn step(&self);"),
        ("pub struct Totals", "#[non_exhaustive] pub struct Totals"),
        ("pub verbose: bool,", "pub verbose: bool, quiet: bool"),
        ("pub enum Lane", "pub type Lane = Kind; pub enum Kind"),
        ("pub fn connect() -> Client { todo!() }", "pub struct Fresh { pub field: u8 }"),
    ]);
    let expected = [
        "inner::Reachable: lost `fn length`",
        "outer::Client: `fn get` changed",
        "outer::Client: lost `fn put`",
        "outer::Client: lost `impl Clone`",
        "outer::Client: lost `impl Sync`",
        "outer::Client: lost `impl panic::RefUnwindSafe`",
        "outer::Config: `field size` changed",
        "outer::Fault: variant Slow gained lasts",
        "outer::Fault: gained Kill",
        "outer::Lane: its variants or its constructor can no longer be imported",
        "outer::Options: can no longer be used exhaustively",
        "outer::Reporter: implementations must now define step",
        "outer::Totals: can no longer be used exhaustively",
        "outer::connect was removed, or is no longer reachable",
        "outer::proto::Message: gained lease",
        "outer::Fresh is a new exhaustive type, so it could never grow",
    ];
    assert_eq!(messages, expected);
}

#[test]
fn additions_moves_and_renames_with_aliases_pass() {
    let messages = messages(&[
        ("mod private", "mod moved"),
        ("use private", "use moved"),
        ("pub count: u32,", "pub count: u32, pub more: u8,"),
        ("pub struct Internal { pub unused: u8 }", ""),
        ("key: &str", "renamed: &str"),
        ("pub fn put(&self) {}", "pub const fn put(&self) {} pub fn delete(&self) {}"),
        ("fn warn(&self);", "fn warn(&self) {} fn step(&self) {}"),
        ("pub struct Totals", "pub type Totals = Sums; pub struct Sums"),
        ("pub enum Lane", "pub use Kind as Lane; pub enum Kind"),
        ("Closed,", "Closed, Full { size: u8 },"),
        ("pub fn connect", "#[non_exhaustive] pub struct Fresh { pub field: u8 } pub fn connect"),
    ]);
    assert_eq!(messages, [""; 0]);
}

#[test]
fn unknown_format_version_is_rejected() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, r#"{"root":"changed","format_version":999}"#).unwrap();
    let error = Workspace::read(&[file.path().to_owned()]).err().unwrap();
    assert!(format!("{error:#}").contains("update rustdoc-types to 0.999"), "{error:#}");
}
