//! Binds Unix sockets and manages their files.
//!
//! Invariant: only a stale socket or an empty file is replaced. etcd deletes whatever is at the
//! path, including the socket of a running server.

use std::{
    fs::{self, Metadata},
    io::{self, ErrorKind},
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::UnixListener;

use super::tcp::BACKLOG;

/// A listening socket. Dropping it removes its file.
#[derive(Debug)]
pub(crate) struct UnixPort {
    pub(super) listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

impl UnixPort {
    pub(super) fn bind(path: &Path) -> io::Result<Self> {
        if let Some(existing) = check_path(path)? {
            if existing.file_type().is_socket() {
                check_stale(path)?;
            }
            fs::remove_file(path)?;
        }
        let socket = new_socket()?;
        socket.bind(&SockAddr::unix(path)?)?;
        socket.listen(BACKLOG)?;
        let inode = fs::symlink_metadata(path)?.ino();
        Ok(Self { listener: UnixListener::from_std(socket.into())?, path: path.to_owned(), inode })
    }
}

impl Drop for UnixPort {
    fn drop(&mut self) {
        // Compare the inode first, because another server may have put its own socket at the path.
        if fs::symlink_metadata(&self.path).is_ok_and(|file| file.ino() == self.inode) {
            // If this fails, the next start replaces the file.
            drop(fs::remove_file(&self.path));
        }
    }
}

/// Checks that a socket can be created at `path`, and returns the file that it would replace.
pub(super) fn check_path(path: &Path) -> io::Result<Option<Metadata>> {
    if SockAddr::unix(path).is_err() {
        let max = if cfg!(target_os = "linux") { 107 } else { 103 };
        let problem = format!("the path is too long for a socket: use at most {max} bytes");
        return Err(io::Error::other(problem));
    }
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    if let Some(directory) = directory
        && !directory.try_exists()?
    {
        let directory = directory.display();
        return Err(io::Error::other(format!("directory {directory} does not exist: create it")));
    }
    match fs::symlink_metadata(path) {
        Ok(file) if file.file_type().is_socket() || (file.is_file() && file.len() == 0) => {
            Ok(Some(file))
        }
        Ok(_) => Err(io::Error::other("the path exists and is not a socket: choose another path")),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Fails if a process still listens on the socket at `path`.
fn check_stale(path: &Path) -> io::Result<()> {
    match new_socket()?.connect(&SockAddr::unix(path)?) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
        // `WouldBlock` means that a listener exists and its backlog is full.
        Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
        _ => Err(io::Error::new(ErrorKind::AddrInUse, "address already in use")),
    }
}

fn new_socket() -> io::Result<Socket> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net;

    use super::*;

    #[tokio::test]
    async fn stale_socket_is_replaced_and_live_socket_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("s");
        drop(net::UnixListener::bind(&path).unwrap());
        let port = UnixPort::bind(&path).unwrap();
        assert_eq!(UnixPort::bind(&path).unwrap_err().kind(), ErrorKind::AddrInUse);
        net::UnixStream::connect(&path).unwrap();
        drop(port);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn unusable_paths_are_rejected_and_left_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::write(path("file"), "data").unwrap();
        for (name, expected) in
            [("file", "is not a socket"), ("none/s", "create it"), (&"s".repeat(108), "too long")]
        {
            let error = UnixPort::bind(&path(name)).unwrap_err().to_string();
            assert!(error.contains(expected), "{name}: {error}");
        }
        assert_eq!(fs::read(path("file")).unwrap(), b"data");
        fs::write(path("empty"), "").unwrap();
        UnixPort::bind(&path("empty")).unwrap();
    }
}
