//! Scans a stream backwards for the events of one source, to reconcile a database that may have been restored from a
//! backup.

use crate::nats::JetStream;
use crate::nats::inspect::{Inspector, NotRead};
use crate::nats::reader::{ReadContext, Reader};
use outboxd_core::relay::recalled::{Page, Recalled};

/// The number of sequences in the first page. It is small because the newest message usually shows that the database is
/// up to date. Later pages grow up to the maximum.
const FIRST: u64 = 32;
const LONGEST: u64 = 256;

/// Reads a stream page by page, newest first.
pub struct Recall {
    reader: Reader,
    /// The highest sequence that has not been read yet.
    last: u64,
    length: u64,
}

impl JetStream {
    /// Starts a reverse scan of the stream that the relay publishes to.
    ///
    /// # Errors
    /// Fails if there is no connection or the stream cannot be read.
    pub async fn recall(&self) -> Result<Recall, NotRead> {
        let context = self.read_context().await.ok_or_else(|| NotRead("the connection was lost".into()))?;
        Ok(Recall::begin(Reader::open(context).await?))
    }
}

impl Inspector {
    /// Starts a reverse scan of a stream. Returns `None` if the stream does not exist.
    ///
    /// # Errors
    /// Fails if the stream cannot be read.
    pub async fn recall(&self, stream: &str, domain: &str) -> Result<Option<Recall>, NotRead> {
        Ok(self.reader(stream, domain).await?.map(Recall::begin))
    }
}

impl Recall {
    fn begin(reader: Reader) -> Self {
        Self { last: reader.info.state.last_seq, reader, length: FIRST }
    }

    /// Starts a scan of another stream in the same domain. Returns `None` if it does not exist or cannot be read.
    pub async fn of_stream(&self, name: &str) -> Option<Self> {
        let ReadContext { api, nats, .. } = &*self.reader.context;
        Reader::open(ReadContext::new(api.of_stream(name), nats.clone())).await.ok().map(Self::begin)
    }

    /// Returns the name of the stream.
    pub fn stream(&self) -> &str {
        &self.reader.context.api.stream
    }

    /// Reads the next older page and returns its events from `source`.
    ///
    /// # Errors
    /// Fails if the stream cannot be read. The next call retries the same page.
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
