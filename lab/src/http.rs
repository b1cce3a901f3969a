//! A client of HTTP as small as a producer may have: one connection, one request after the other.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::{Trouble, cannot, ensure};

/// An answer that is not there by then is none.
const ANSWER: Duration = Duration::from_secs(60);

/// A connection.
#[derive(Debug)]
pub struct Http {
    /// Headers of every request.
    fixed: String,
    stream: BufReader<TcpStream>,
}

/// An answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    pub status: u16,
    /// Names in lower case, in their order.
    pub headers: Vec<(String, String)>,
    pub body: String,
}

impl Response {
    /// The value of a header, by its name in lower case; empty where it is absent.
    pub fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(n, _)| n == name).map_or("", |(_, value)| value)
    }
}

impl Http {
    /// Connects to `host:port`.
    pub fn connect(host: &str) -> Result<Self, Trouble> {
        let step = || format!("connect to {host}");
        let stream = TcpStream::connect(host).map_err(cannot(step()))?;
        stream.set_nodelay(true).and_then(|()| stream.set_read_timeout(Some(ANSWER))).map_err(cannot(step()))?;
        Ok(Self { fixed: format!("Host: {host}\r\n"), stream: BufReader::new(stream) })
    }

    /// Carries this token from now on.
    pub fn with_key(self, key: &str) -> Self {
        Self { fixed: format!("{}Authorization: Bearer {key}\r\n", self.fixed), ..self }
    }

    /// Sends a request whole and reads its answer.
    pub fn send(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Response, Trouble> {
        let mut head = format!("{method} {path} HTTP/1.1\r\n{}Content-Length: {}\r\n", self.fixed, body.len());
        for (name, value) in headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        head.push_str("\r\n");
        let whole = [head.as_bytes(), body].concat();
        self.stream.get_mut().write_all(&whole).map_err(cannot(format!("send {method} {path}")))?;
        self.read()
    }

    /// `POST` of JSON.
    pub fn post(&mut self, path: &str, media: &str, body: &str) -> Result<Response, Trouble> {
        self.send("POST", path, &[("Content-Type", media)], body.as_bytes())
    }

    fn read(&mut self) -> Result<Response, Trouble> {
        let status = self.line()?.split(' ').nth(1).and_then(|s| s.parse().ok());
        let status = status.ok_or_else(|| Trouble::failed("the answer has no status"))?;
        let mut headers = Vec::new();
        while let Some((name, value)) = self.line()?.split_once(':') {
            headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        let mut response = Response { status, headers, body: String::new() };
        let mut body = Vec::new();
        if response.header("transfer-encoding") == "chunked" {
            loop {
                let line = self.line()?;
                let size = usize::from_str_radix(&line, 16);
                let size = size.map_err(|_| Trouble::failed(format!("{line:?} is no size of a chunk")))?;
                self.take(size, &mut body)?;
                self.line()?;
                if size == 0 {
                    break;
                }
            }
        } else {
            self.take(response.header("content-length").parse().unwrap_or(0), &mut body)?;
        }
        response.body = String::from_utf8(body).map_err(|_| Trouble::failed("the answer is not UTF-8"))?;
        Ok(response)
    }

    fn take(&mut self, size: usize, body: &mut Vec<u8>) -> Result<(), Trouble> {
        let begin = body.len();
        body.resize(begin + size, 0);
        self.stream.read_exact(&mut body[begin..]).map_err(cannot("read the body of an answer"))
    }

    fn line(&mut self) -> Result<String, Trouble> {
        let mut line = String::new();
        let read = self.stream.read_line(&mut line).map_err(cannot("read an answer"))?;
        ensure(read > 0, || "the connection was closed before an answer")?;
        Ok(line.trim_end().to_owned())
    }
}
