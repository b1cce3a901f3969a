//! A stream of NDJSON: lines are committed in groups as they arrive, and answered line by line while more arrive.
//!
//! Invariants: one group is at the writer at a time, so that lines enter the outbox in their order and nothing passes a
//! group that failed · what is held is one group, one unfinished line, and results that the client has not read, all of
//! them bounded · a client that neither sends nor reads is closed by the connection's own clock. The last line of an
//! answer whose stream was not taken whole says from which line on.

use std::sync::Arc;
use std::time::Instant;

use axum::body::{Body, BodyDataStream};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::{FutureExt, StreamExt, stream};
use serde_json::Value;
use tokio::sync::mpsc;

use crate::admin::http::App;
use crate::admin::http::body::{crowded, discard};
use crate::admin::http::events::{count, submission, taken, troubled};
use crate::admin::http::problem::Problem;
use crate::admin::ingest::{Patience, Reserved};
use crate::database::writer::Kind;
use crate::limits;
use crate::telemetry::metrics::Taken;
use outboxd_core::envelope::{self, Posted, json};
use outboxd_core::outbox::insert::{Enqueued, Extras};

/// Answers at once; the body of the answer grows with that of the request.
pub(super) fn serve(app: &App, extras: Extras, body: Body) -> Response {
    let Some(held) = app.services.ingest.hold(0) else { return crowded().into_response() };
    let (results, mut read) = mpsc::channel(limits::HTTP_UNREAD_GROUPS);
    let producer = Producer { app: app.clone(), extras, lines: Lines::default(), group: Vec::new(), held, results };
    tokio::spawn(producer.run(body.into_data_stream()));
    let chunks = stream::poll_fn(move |cx| read.poll_recv(cx)).map(Ok::<Bytes, std::convert::Infallible>);
    ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(chunks)).into_response()
}

/// A line as it was read.
struct Line {
    number: u64,
    read: Result<Posted, Problem>,
}

/// What a group is answered, a line for each of its lines; or why the stream is over, and from which line on.
type Answered = Result<String, (u64, Problem)>;

struct Producer {
    app: App,
    extras: Extras,
    lines: Lines,
    group: Vec<Line>,
    /// Bytes that have arrived and are not at the writer.
    held: Reserved,
    results: mpsc::Sender<Bytes>,
}

impl Producer {
    async fn run(mut self, mut body: BodyDataStream) {
        let ingest = self.app.services.ingest.clone();
        let deadline = tokio::time::Instant::now() + limits::HTTP_STREAM_TIME;
        let mut under_way: Option<BoxFuture<'static, Answered>> = None;
        let mut end: Option<Problem> = None;
        let mut due = tokio::time::Instant::now();
        loop {
            if self.fill() {
                due = tokio::time::Instant::now() + limits::HTTP_GROUP_WAIT;
            }
            let complete = self.is_full() || self.lines.ended || end.is_some() || tokio::time::Instant::now() >= due;
            if under_way.is_none() && !self.group.is_empty() && complete {
                under_way = Some(self.submit());
            }
            if end.is_none() && self.lines.number >= limits::HTTP_STREAM_LINES && !self.lines.buffer.is_empty() {
                end = Some(too_long());
            }
            let reading = end.is_none() && !self.lines.ended && !self.is_full();
            if under_way.is_none() && self.group.is_empty() && !reading {
                break;
            }
            let gathering = under_way.is_none() && !self.group.is_empty();
            tokio::select! {
                biased;
                Some(answered) = OptionFuture::from(under_way.as_mut()) => {
                    under_way = None;
                    let results = match answered {
                        Ok(results) => results,
                        Err((from, problem)) => return self.finish(problem, from, body).await,
                    };
                    if self.results.send(results.into()).await.is_err() {
                        // the client is gone
                        return;
                    }
                }
                () = ingest.closing(), if end.is_none() => end = Some(crate::admin::http::ingest_closed()),
                () = tokio::time::sleep_until(due), if gathering => {}
                () = tokio::time::sleep_until(deadline), if end.is_none() => end = Some(too_long()),
                chunk = body.next(), if reading => match chunk {
                    Some(Ok(chunk)) => match ingest.hold(chunk.len()) {
                        Some(more) => {
                            self.held.merge(more);
                            self.lines.feed(&chunk);
                        }
                        None => end = Some(crowded()),
                    },
                    None => self.lines.end(),
                    // cut off: nobody is there to be answered, what came whole is committed
                    Some(Err(_)) => self.lines.cut(),
                },
            }
        }
        if let Some(problem) = end {
            let from = self.lines.number + 1;
            self.finish(problem, from, body).await;
        }
    }

    fn is_full(&self) -> bool {
        let lines = self.group.len();
        lines >= limits::HTTP_GROUP || (lines > 0 && self.lines.taken >= limits::HTTP_GROUP_BYTES)
    }

    /// Reads lines that have arrived into the group; whether it was begun with them.
    fn fill(&mut self) -> bool {
        let (was_empty, source) = (self.group.is_empty(), self.app.services.ingest.source());
        while !self.is_full() && self.lines.number < limits::HTTP_STREAM_LINES {
            let Some((number, line)) = self.lines.next() else { break };
            let read = line.and_then(|line| envelope::line(&line, &source).map_err(|fault| Problem::of_fault(&fault)));
            self.group.push(Line { number, read });
        }
        if self.group.is_empty() {
            // blanks, and lines that are thrown away
            drop(self.held.split(std::mem::take(&mut self.lines.taken)));
        }
        was_empty && !self.group.is_empty()
    }

    /// Hands the group to the writer.
    fn submit(&mut self) -> BoxFuture<'static, Answered> {
        let (app, extras, group) = (self.app.clone(), self.extras.clone(), Arc::new(std::mem::take(&mut self.group)));
        let held = self.held.split(std::mem::take(&mut self.lines.taken));
        let first = group.first().map_or(0, |line| line.number);
        async move {
            let begun = Instant::now();
            // a line that could not be read tells why itself
            let refused = || Enqueued::Refused { what: String::new() };
            let done = if group.iter().all(|line| line.read.is_err()) {
                app.services.metrics.ingested(Taken::refused, group.len() as u64);
                vec![refused(); group.len()]
            } else {
                let (lines, submission) = (Arc::clone(&group), submission(&app, extras));
                let job = move |tx: &rusqlite::Transaction<'_>| {
                    let enqueue = |line: &Line| match &line.read {
                        Ok(event) => submission.insert(tx, event),
                        Err(_) => Ok(refused()),
                    };
                    lines.iter().map(enqueue).collect::<Result<Vec<_>, _>>()
                };
                let done = app.services.ingest.write(Kind::Enqueue, held, Patience::Some, job).await;
                let done = done.map_err(|trouble| (first, troubled(&app, &trouble)))?;
                count(&app, &done, begun);
                done
            };
            let mut text = String::with_capacity(group.len() * 96);
            text.extend(group.iter().zip(&done).map(|(line, done)| result(line, done)));
            Ok(text)
        }
        .boxed()
    }

    /// The last line: from here on nothing was taken.
    async fn finish(self, problem: Problem, from: u64, body: BodyDataStream) {
        let mut last = problem.with("line", from).with("ended", true).json();
        let what = format!("lines from {from} on were not taken: {}", last["detail"].as_str().unwrap_or(""));
        last.insert("detail".into(), what.into());
        // others have room again while the client reads, and while the rest is thrown away
        let results = self.results.clone();
        drop(self);
        // a client that is gone needs no last line
        let _ = results.send(format!("{}\n", Value::Object(last)).into()).await;
        discard(body).await;
    }
}

fn too_long() -> Problem {
    let (lines, seconds) = (limits::HTTP_STREAM_LINES, limits::HTTP_STREAM_TIME.as_secs());
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, format!("a stream has at most {lines} lines and {seconds} s"))
}

/// The line that answers a line.
fn result(Line { number, read }: &Line, done: &Enqueued) -> String {
    let problem = match read {
        Ok(event) => match taken(event, done, "") {
            Ok((code, word)) => {
                let (code, id) = (code.as_u16(), Value::from(event.event_id()));
                return format!("{{\"line\":{number},\"status\":{code},\"result\":\"{word}\",\"event_id\":{id}}}\n");
            }
            Err(problem) => problem.with("event_id", event.event_id()),
        },
        Err(problem) => problem.clone(),
    };
    format!("{}\n", Value::Object(problem.with("line", *number).json()))
}

/// Cuts what arrives into lines. Blank lines count and are not answered.
#[derive(Debug, Default)]
struct Lines {
    buffer: BytesMut,
    /// Bytes of the buffer that hold no end of a line.
    searched: usize,
    /// The rest of this line is thrown away: it is too long.
    skipping: bool,
    /// The last line that was begun.
    number: u64,
    /// Bytes that were taken out of the buffer.
    taken: usize,
    /// Nothing more will come.
    ended: bool,
}

impl Lines {
    fn feed(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
    }

    /// A last line needs no end.
    fn end(&mut self) {
        self.ended = true;
        if !self.buffer.is_empty() {
            self.buffer.extend_from_slice(b"\n");
        }
    }

    /// A line that was cut off is none.
    fn cut(&mut self) {
        self.ended = true;
        let whole = self.buffer.iter().rposition(|b| *b == b'\n').map_or(0, |at| at + 1);
        self.buffer.truncate(whole);
        self.searched = 0;
    }

    /// The next whole line that is not blank.
    fn next(&mut self) -> Option<(u64, Result<Bytes, Problem>)> {
        loop {
            let Some(at) = self.buffer[self.searched..].iter().position(|b| *b == b'\n') else {
                self.searched = self.buffer.len();
                return self.outgrown();
            };
            let line = self.buffer.split_to(self.searched + at + 1);
            (self.searched, self.taken) = (0, self.taken + line.len());
            if std::mem::take(&mut self.skipping) {
                continue;
            }
            self.number += 1;
            if line.len() - 1 > LONGEST {
                return Some((self.number, Err(too_large())));
            }
            if !is_blank(&line) {
                return Some((self.number, Ok(line.freeze())));
            }
        }
    }

    /// A line without an end is refused once it is too long, and the rest of it thrown away.
    fn outgrown(&mut self) -> Option<(u64, Result<Bytes, Problem>)> {
        if !self.skipping && self.buffer.len() <= LONGEST {
            return None;
        }
        self.taken += self.buffer.len();
        self.buffer.clear();
        self.searched = 0;
        if std::mem::replace(&mut self.skipping, true) {
            return None;
        }
        self.number += 1;
        Some((self.number, Err(too_large())))
    }
}

/// Whether a line has only white space and byte order marks.
fn is_blank(line: &[u8]) -> bool {
    !line.starts_with(b"{") && json::text(line).is_ok_and(str::is_empty)
}

/// An event with some blanks around it.
const LONGEST: usize = limits::EVENT_BYTES + 1_024;

fn too_large() -> Problem {
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, format!("a line has at most {} bytes", limits::EVENT_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What lines give: their number and their text, `None` where they are too long.
    fn all(lines: &mut Lines) -> Vec<(u64, Option<String>)> {
        let mut found = Vec::new();
        while let Some((number, line)) = lines.next() {
            found.push((number, line.ok().map(|l| String::from_utf8_lossy(&l).trim().to_owned())));
        }
        found
    }

    fn text(number: u64, line: &str) -> (u64, Option<String>) {
        (number, Some(line.into()))
    }

    #[test]
    fn lines_come_whole_however_they_are_cut() {
        let whole = b"one\r\n\n two \n\nthree";
        for cut in 1..whole.len() {
            let mut lines = Lines::default();
            let mut found = Vec::new();
            for piece in whole.chunks(cut) {
                lines.feed(piece);
                found.extend(all(&mut lines));
            }
            lines.end();
            found.extend(all(&mut lines));
            assert_eq!(found, [text(1, "one"), text(3, "two"), text(5, "three")], "pieces of {cut}");
        }
    }

    #[test]
    fn a_line_that_was_cut_off_is_none() {
        let mut lines = Lines::default();
        lines.feed(b"one\ntw");
        lines.cut();
        assert_eq!(all(&mut lines), [text(1, "one")]);
        assert!(lines.ended);
        // also where its beginning was looked at before
        let mut slow = Lines::default();
        slow.feed(b"one\ntw");
        assert_eq!(all(&mut slow), [text(1, "one")]);
        slow.cut();
        assert_eq!(all(&mut slow), []);
    }

    #[test]
    fn a_line_that_is_too_long_is_refused_once_and_not_kept() {
        let mut lines = Lines::default();
        let mut found = Vec::new();
        for _ in 0..100 {
            lines.feed(&[b'x'; 60_000]);
            found.extend(all(&mut lines));
            assert!(lines.buffer.len() <= LONGEST);
        }
        lines.feed(b"\nshort\n");
        found.extend(all(&mut lines));
        assert_eq!(found, [(1, None), text(2, "short")]);
        assert_eq!(lines.taken, 100 * 60_000 + 7, "every byte is accounted for");
        let mut at_once = Lines::default();
        at_once.feed(&[&[b'x'; LONGEST + 1][..], b"\n"].concat());
        assert_eq!(all(&mut at_once), [(1, None)]);
    }
}
