//! What a stream still knows of the events of one source, the newest first: for a database that may be older than the
//! stream.

use std::sync::Arc;

use crate::nats::JetStream;
use crate::nats::inspect::{Inspector, NotRead};
use crate::nats::reader::Reader;
use outboxd_core::relay::recalled::{Page, Recalled};

/// Sequences of the first page. A database that is in order is told by the newest message, so it is small; the pages after
/// it grow up to the longest.
const FIRST: u64 = 32;
const LONGEST: u64 = 256;

/// A stream that is read from its end towards its beginning.
pub struct Recall {
    reader: Reader,
    /// Everything above was read.
    last: u64,
    length: u64,
}

impl JetStream {
    /// The stream that is published to, as it is now.
    ///
    /// # Errors
    /// There is no connection, or the stream cannot be read.
    pub async fn recall(&self) -> Result<Recall, NotRead> {
        let api = self.api().await.ok_or_else(|| NotRead("the connection was lost".into()))?;
        Ok(Recall::begin(Reader::open(api, self.nats()).await?))
    }
}

impl Inspector {
    /// The same for a command; `None` where there is no such stream.
    ///
    /// # Errors
    /// The stream cannot be read.
    pub async fn recall(&self, stream: &str, domain: &str) -> Result<Option<Recall>, NotRead> {
        Ok(self.reader(stream, domain).await?.map(Recall::begin))
    }
}

impl Recall {
    fn begin(reader: Reader) -> Self {
        Self { last: reader.info.state.last_seq, reader, length: FIRST }
    }

    /// Another stream; `None` where it cannot be read, or does not exist.
    pub async fn of_stream(&self, name: &str) -> Option<Self> {
        let api = Arc::new(self.reader.api.of_stream(name));
        Reader::open(api, self.reader.nats.clone()).await.ok().map(Self::begin)
    }

    /// Name of the stream.
    pub fn stream(&self) -> &str {
        &self.reader.api.stream
    }

    /// The next older part of the stream, with what is of `source` in it.
    ///
    /// # Errors
    /// The stream cannot be read now; the same part comes again.
    pub async fn older(&mut self, source: &str) -> Result<Page, NotRead> {
        let info = &self.reader.info;
        let first = info.state.first_seq.max(1);
        let from = self.last.saturating_sub(self.length).saturating_add(1).max(first);
        let mut events = Vec::new();
        self.reader.scan(from..=self.last, |entry| events.extend(Recalled::of(&entry.message, source))).await?;
        self.last = from.saturating_sub(1);
        self.length = (self.length * 4).min(LONGEST);
        Ok(Page { created: info.created.clone(), events, is_last: self.last < first })
    }
}
