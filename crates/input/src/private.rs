//! Output files that only their owner can read, for copies of stored values.

use std::{
    fs::{File, Permissions},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
};

const MODE: u32 = 0o600;

/// Creates or truncates a file with mode 0600. A device or a pipe is only opened.
///
/// # Errors
/// The file cannot be opened, or cannot be made private. Its contents are then unchanged.
pub fn create_private(path: &Path) -> io::Result<File> {
    let file = File::options().write(true).create(true).truncate(false).mode(MODE).open(path)?;
    if file.metadata()?.is_file() {
        // Opening keeps the mode of an existing file.
        file.set_permissions(Permissions::from_mode(MODE))?;
        file.set_len(0)?;
    }
    Ok(file)
}

/// Like [`std::fs::write`], for a file from [`create_private`].
///
/// # Errors
/// The file cannot be created or written.
pub fn write_private(path: &Path, contents: impl AsRef<[u8]>) -> io::Result<()> {
    create_private(path)?.write_all(contents.as_ref())
}
