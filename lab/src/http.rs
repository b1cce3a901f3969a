//! A minimal blocking HTTP/1.1 client that sends sequential requests over one connection.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::{LabError, cannot, ensure};

/// How long to wait for a response.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// An HTTP connection.
#[derive(Debug)]
pub struct HttpClient {
    /// Header lines sent with every request.
    default_headers: String,
    stream: BufReader<TcpStream>,
}

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    pub status: u16,
    /// The headers in the order received, with lower-case names.
    pub headers: Vec<(String, String)>,
    pub body: String,
}

impl Response {
    /// Returns the value of the header with this lower-case name, or an empty string if it is absent.
    pub fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(n, _)| n == name).map_or("", |(_, value)| value)
    }
}

impl HttpClient {
    /// Connects to `host:port`.
    pub fn connect(host: &str) -> Result<Self, LabError> {
        let step = || format!("connect to {host}");
        let stream = TcpStream::connect(host).map_err(cannot(step()))?;
        stream.set_nodelay(true).and_then(|()| stream.set_read_timeout(Some(READ_TIMEOUT))).map_err(cannot(step()))?;
        Ok(Self { default_headers: format!("Host: {host}\r\n"), stream: BufReader::new(stream) })
    }

    /// Sends `key` as a bearer token with every request.
    pub fn with_key(self, key: &str) -> Self {
        Self { default_headers: format!("{}Authorization: Bearer {key}\r\n", self.default_headers), ..self }
    }

    /// Sends a request and reads the response.
    pub fn send(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Response, LabError> {
        let mut head =
            format!("{method} {path} HTTP/1.1\r\n{}Content-Length: {}\r\n", self.default_headers, body.len());
        for (name, value) in headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        head.push_str("\r\n");
        let request = [head.as_bytes(), body].concat();
        self.stream.get_mut().write_all(&request).map_err(cannot(format!("send {method} {path}")))?;
        self.read_response()
    }

    /// Sends a `POST` request.
    pub fn post(&mut self, path: &str, content_type: &str, body: &str) -> Result<Response, LabError> {
        self.send("POST", path, &[("Content-Type", content_type)], body.as_bytes())
    }

    fn read_response(&mut self) -> Result<Response, LabError> {
        let status = self.read_line()?.split(' ').nth(1).and_then(|s| s.parse().ok());
        let status = status.ok_or_else(|| LabError::failed("the HTTP response has no status code"))?;
        let mut headers = Vec::new();
        while let Some((name, value)) = self.read_line()?.split_once(':') {
            headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        let mut response = Response { status, headers, body: String::new() };
        let mut body = Vec::new();
        if response.header("transfer-encoding") == "chunked" {
            loop {
                let line = self.read_line()?;
                let size = usize::from_str_radix(&line, 16);
                let size = size.map_err(|_| LabError::failed(format!("invalid HTTP chunk size {line:?}")))?;
                self.read_body(size, &mut body)?;
                self.read_line()?;
                if size == 0 {
                    break;
                }
            }
        } else {
            self.read_body(response.header("content-length").parse().unwrap_or(0), &mut body)?;
        }
        response.body =
            String::from_utf8(body).map_err(|_| LabError::failed("the HTTP response is not valid UTF-8"))?;
        Ok(response)
    }

    fn read_body(&mut self, size: usize, body: &mut Vec<u8>) -> Result<(), LabError> {
        let start = body.len();
        body.resize(start + size, 0);
        self.stream.read_exact(&mut body[start..]).map_err(cannot("read the HTTP response body"))
    }

    fn read_line(&mut self) -> Result<String, LabError> {
        let mut line = String::new();
        let read = self.stream.read_line(&mut line).map_err(cannot("read the HTTP response"))?;
        ensure(read > 0, || "the connection was closed before the response was complete")?;
        Ok(line.trim_end().to_owned())
    }
}
