//! The framing of HTTP messages, for a proxy that forwards, cuts and delays their bytes.

use std::{
    io::{self, BufRead as _, BufReader, Read as _},
    net::TcpStream,
};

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
    }
    Ok((head, body))
}
