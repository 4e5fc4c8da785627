//! The notifications that a mock of systemd receives.

use std::{os::unix::net::UnixDatagram, path::Path};

use kvraft_wait::TEST_TIME_MAX;

use crate::site::Site;

const EXTENSION: &str = "EXTEND_TIMEOUT_USEC=60000000\n";

pub(crate) struct Systemd {
    socket: UnixDatagram,
    name: String,
}

impl Systemd {
    pub(crate) fn listen_in(folder: &Path) -> Self {
        let path = folder.join("notify");
        Self { socket: UnixDatagram::bind(&path).unwrap(), name: path.display().to_string() }
    }

    pub(crate) fn variable(&self) -> (&str, &str) {
        ("NOTIFY_SOCKET", &self.name)
    }

    fn next(&self) -> String {
        self.socket.set_read_timeout(Some(TEST_TIME_MAX)).unwrap();
        let mut buffer = [0; 1024];
        let size = self.socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..size]).into_owned()
    }

    /// The next notification, apart from those that a slow start sends.
    pub(crate) fn next_state(&self) -> String {
        std::iter::repeat_with(|| self.next()).find(|message| message != EXTENSION).unwrap()
    }
}

#[cfg(target_os = "linux")]
#[test]
fn abstract_socket_receives_ready() {
    use std::os::{linux::net::SocketAddrExt as _, unix::net::SocketAddr};

    let site = Site::new("abstract-notify", 1);
    let name = format!("kvraft-notify-{}", site.client(0));
    let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    let systemd = Systemd { socket, name: format!("@{name}") };
    let _server = site.spawn(0, "", &[systemd.variable()]);
    assert_eq!(systemd.next_state(), "READY=1\n");
}

#[test]
fn server_that_waits_for_other_members_extends_its_start_timeout() {
    let site = Site::new("waiting-notify", 2);
    let systemd = Systemd::listen_in(&site.folder);
    let flags = "--auto-rejoin --initial-cluster-state existing";
    let _server = site.spawn(0, flags, &[systemd.variable()]);
    assert_eq!(systemd.next(), EXTENSION);
}
