//! Scans a stream backwards for the events of one source, to reconcile a database that may have been restored from a
//! backup.

use crate::nats::JetStream;
use crate::nats::inspector::{Inspector, StreamReadError};
use crate::nats::read::{ReadContext, StreamReader};
use outboxd_core::jetstream::stored_event::{StoredEvent, StoredEventPage};

/// The number of sequences in the first page. It is small because the newest message usually shows that the database is
/// up to date. Later pages grow up to the maximum.
const FIRST_PAGE_LEN: u64 = 32;
const MAX_PAGE_LEN: u64 = 256;

/// Reads a stream page by page, newest first.
pub struct ReverseScan {
    reader: StreamReader,
    /// The highest sequence that has not been read yet.
    last: u64,
    page_len: u64,
}

impl JetStream {
    /// Starts a reverse scan of the stream that the relay publishes to.
    ///
    /// # Errors
    /// Fails if there is no connection or the stream cannot be read.
    pub async fn reverse_scan(&self) -> Result<ReverseScan, StreamReadError> {
        let context = self.read_context().await.ok_or_else(|| StreamReadError("the connection was lost".into()))?;
        Ok(ReverseScan::new(StreamReader::open(context).await?))
    }
}

impl Inspector {
    /// Starts a reverse scan of a stream. Returns `None` if the stream does not exist.
    ///
    /// # Errors
    /// Fails if the stream cannot be read.
    pub async fn reverse_scan(&self, stream: &str, domain: &str) -> Result<Option<ReverseScan>, StreamReadError> {
        Ok(self.reader(stream, domain).await?.map(ReverseScan::new))
    }
}

impl ReverseScan {
    fn new(reader: StreamReader) -> Self {
        Self { last: reader.info.state.last_seq, reader, page_len: FIRST_PAGE_LEN }
    }

    /// Starts a scan of another stream in the same domain. Returns `None` if it does not exist or cannot be read.
    pub async fn for_stream(&self, name: &str) -> Option<Self> {
        let ReadContext { api, nats, .. } = &*self.reader.context;
        StreamReader::open(ReadContext::new(api.for_stream(name), nats.clone())).await.ok().map(Self::new)
    }

    /// Returns the name of the stream.
    pub fn stream(&self) -> &str {
        &self.reader.context.api.stream
    }

    /// Reads the next older page and returns its events from `source`.
    ///
    /// # Errors
    /// Fails if the stream cannot be read. The next call retries the same page.
    pub async fn next_page(&mut self, source: &str) -> Result<StoredEventPage, StreamReadError> {
        let info = &self.reader.info;
        let first = info.state.first_seq.max(1);
        let from = self.last.saturating_sub(self.page_len).saturating_add(1).max(first);
        let mut events = Vec::new();
        self.reader
            .scan(from..=self.last, |entry| events.extend(StoredEvent::from_message(&entry.message, source)))
            .await?;
        self.last = from.saturating_sub(1);
        self.page_len = (self.page_len * 4).min(MAX_PAGE_LEN);
        Ok(StoredEventPage { stream_created: info.created.clone(), events, is_last: self.last < first })
    }
}
