//! Compares `crates/proto/src/generated` with the output of this package's build script.

use std::{collections::BTreeMap, env, ffi::OsString, fs, io, path::Path};

fn read_files(folder: &Path) -> io::Result<BTreeMap<OsString, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        files.insert(entry.file_name(), fs::read(entry.path())?);
    }
    Ok(files)
}

#[test]
fn committed_code_matches_the_proto_files() -> io::Result<()> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../crates/proto/src/generated");
    let generated = read_files(Path::new(env!("OUT_DIR")))?;
    if env::var_os("UPDATE_EXPECT").is_some() {
        fs::remove_dir_all(&folder)?;
        fs::create_dir(&folder)?;
        for (name, contents) in &generated {
            fs::write(folder.join(name), contents)?;
        }
    }
    assert!(
        read_files(&folder)? == generated,
        "outdated: run `UPDATE_EXPECT=1 cargo test -p kvraft-protogen --test generated`"
    );
    Ok(())
}
