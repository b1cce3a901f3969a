//! A minimal NATS client for malformed input. It publishes arbitrary header blocks, sends canned replies and records
//! requests.

use std::io::{BufRead, BufReader, BufWriter, Read, Write};
use std::net::TcpStream;

/// Publishes a message with a raw header block and waits until the server has processed it.
pub fn publish_block(port: u16, subject: &str, block: &[u8], body: &[u8]) {
    publish_all(port, [(subject.to_owned(), block.to_vec(), body.to_vec())]);
}

/// Publishes `(subject, header block, body)` messages over one connection and waits until the server has processed
/// them.
pub fn publish_all(port: u16, messages: impl IntoIterator<Item = (String, Vec<u8>, Vec<u8>)>) {
    let mut socket = connect(port);
    let mut buffer = [0u8; 4_096];
    let mut out = BufWriter::new(&socket);
    for (subject, block, body) in messages {
        write!(out, "HPUB {subject} {} {}\r\n", block.len(), block.len() + body.len()).expect("send");
        [&block[..], &body, b"\r\n"].into_iter().for_each(|part| out.write_all(part).expect("send"));
    }
    out.write_all(b"PING\r\n").expect("send");
    out.flush().expect("send");
    drop(out);
    let mut received = Vec::new();
    while !received.windows(4).any(|w| w == b"PONG") {
        let read = socket.read(&mut buffer).expect("read");
        assert!(read > 0, "the server closed the connection: {}", String::from_utf8_lossy(&received));
        received.extend_from_slice(&buffer[..read]);
    }
    assert!(!String::from_utf8_lossy(&received).contains("-ERR"), "{}", String::from_utf8_lossy(&received));
}

/// Replies to every request on `subject` with `response` until the server stops.
pub fn respond_to_all(port: u16, subject: &str, response: Vec<u8>) {
    let mut socket = connect(port);
    write!(socket, "SUB {subject} 1\r\nPING\r\n").expect("send");
    let mut lines = BufReader::new(socket.try_clone().expect("clone socket"));
    let mut serve = move || -> std::io::Result<()> {
        loop {
            let mut line = String::new();
            if lines.read_line(&mut line)? == 0 {
                return Ok(());
            }
            let words: Vec<&str> = line.split_whitespace().collect();
            match words[..] {
                ["PING"] => socket.write_all(b"PONG\r\n")?,
                ["MSG" | "HMSG", _, _, reply, .., length] => {
                    let request = length.parse::<u64>().expect("parse length") + 2;
                    std::io::copy(&mut lines.by_ref().take(request), &mut std::io::sink())?;
                    write!(socket, "PUB {reply} {}\r\n", response.len())?;
                    socket.write_all(&response)?;
                    socket.write_all(b"\r\n")?;
                }
                _ => {}
            }
        }
    };
    // The thread exits when the server closes the connection.
    std::thread::spawn(move || drop(serve()));
}

/// A subscription whose messages wait in the socket until they are taken.
pub struct Subscription(BufReader<TcpStream>);

impl Subscription {
    /// Returns once the server has the subscription.
    pub fn new(port: u16, subject: &str) -> Self {
        let mut socket = connect(port);
        write!(socket, "SUB {subject} 1\r\n").expect("send");
        let mut subscription = Self(BufReader::new(socket));
        subscription.take_bodies();
        subscription
    }

    /// Returns the bodies of the messages that the server has processed since the last call. They must have no headers.
    pub fn take_bodies(&mut self) -> Vec<Vec<u8>> {
        self.0.get_mut().write_all(b"PING\r\n").expect("send");
        let mut bodies = Vec::new();
        loop {
            let mut line = String::new();
            let read = self.0.read_line(&mut line).expect("read");
            assert!(read > 0, "the server closed the connection");
            let words: Vec<&str> = line.split_whitespace().collect();
            match words[..] {
                ["PONG"] => return bodies,
                ["MSG", .., length] => {
                    let mut body = vec![0; length.parse().expect("parse length")];
                    self.0.read_exact(&mut body).expect("read");
                    bodies.push(body);
                }
                _ => {}
            }
        }
    }
}

fn connect(port: u16) -> TcpStream {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("connect");
    let greeting = socket.read(&mut [0u8; 4_096]).expect("read INFO");
    assert!(greeting > 0);
    socket.write_all(b"CONNECT {\"verbose\":false,\"headers\":true,\"no_responders\":true}\r\n").expect("send");
    socket
}
