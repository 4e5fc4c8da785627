//! Generates the table of embedded files.
//!
//! `site` and `source` contain symbolic links into the tree, which `cargo package` replaces with
//! copies.

use std::{env, error::Error, fs, path::Path};

fn main() -> Result<(), Box<dyn Error>> {
    let mut rows = Vec::new();
    for folder in ["site", "source"] {
        println!("cargo::rerun-if-changed={folder}");
        add_rows(folder, &mut rows)?;
    }
    rows.sort();
    let table = format!("&[\n{}]\n", rows.concat());
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("files.rs"), table)?)
}

fn add_rows(folder: &str, rows: &mut Vec<String>) -> Result<(), Box<dyn Error>> {
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let path = format!("{folder}/{name}");
        if Path::new(&path).is_dir() {
            add_rows(&path, rows)?;
        } else if !name.starts_with('.') {
            let absolute = format!(r#"concat!(env!("CARGO_MANIFEST_DIR"), "/", {path:?})"#);
            rows.push(format!("({path:?}, include_bytes!({absolute})),\n"));
        }
    }
    Ok(())
}
