//! Minimal HTTP on the loopback address.

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
};

/// Returns the body of a successful response.
pub(crate) fn get(port: u16, path: &str) -> io::Result<Vec<u8>> {
    let mut socket = TcpStream::connect(("127.0.0.1", port))?;
    socket.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    let (head, body) = read_message(&socket, true)?;
    if head.starts_with("HTTP/1.0 2") { Ok(body) } else { Err(io::Error::other(head)) }
}

/// Reads the head and the undecoded body of a request or response. Avoids waiting for the end of
/// the connection, which SeaweedFS can delay by many seconds.
pub(crate) fn read_message(socket: &TcpStream, has_body: bool) -> io::Result<(String, Vec<u8>)> {
    let mut reader = BufReader::new(socket);
    let mut head = String::new();
    let mut body = Vec::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}
    if !head.ends_with("\r\n\r\n") {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let lower = if has_body { head.to_lowercase() } else { String::new() };
    let size = lower.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    if let Some(size) = size {
        body.resize(size, 0);
        reader.read_exact(&mut body)?;
    } else if lower.contains("transfer-encoding: chunked") {
        while !body.ends_with(b"0\r\n\r\n") && reader.read_until(b'\n', &mut body)? > 0 {}
    } else if lower.starts_with("http/1.0 200") {
        reader.read_to_end(&mut body)?;
    }
    Ok((head, body))
}
