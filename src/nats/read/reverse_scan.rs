//! Scans a stream backwards for the events of one source, to reconcile a database that may have been restored from a
//! backup.
//!
//! A tenant's events are few among those of all the others, so its scan reads only the tenant's subjects. The newest
//! such message takes one request. JetStream cannot read backwards, so older ones are read forwards within ranges of
//! sequences, which grow while they are nearly empty.

use std::ops::RangeInclusive;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::nats::JetStream;
use crate::nats::api::{RequestError, none_if_missing};
use crate::nats::inspector::{Inspector, StreamReadError};
use crate::nats::read::page::{PageRead, StreamEntry};
use crate::nats::read::{ReadContext, StreamReader};
use outboxd_event::jetstream::error_codes::STREAM_NOT_FOUND;
use outboxd_event::jetstream::stored_event::{StoredEvent, StoredEventPage};
use outboxd_event::jetstream::subject::matches;
use outboxd_event::{Millis, time};

/// The number of sequences in the first page. It is small because the newest message usually shows that the database is
/// up to date. Later pages grow up to the maximum.
const FIRST_PAGE_LEN: u64 = 32;
const MAX_PAGE_LEN: u64 = 256;

/// The most messages per filter in one page. A range that has more is read again as a shorter one.
const MAX_FILTERED_PAGE: usize = 1_024;

/// Reads a stream page by page, newest first.
pub(crate) struct ReverseScan {
    reader: StreamReader,
    /// The highest sequence that has not been read yet.
    last: u64,
    page_len: u64,
    /// The subjects to read, starting with those in use now. Empty to read everything.
    filters: Vec<String>,
    stage: Stage,
    /// The server's clock minus ours. Unknown while the reader's `STREAM.INFO` may be a few seconds old.
    clock_offset: Option<Millis>,
}

/// The progress of a scan with filters.
enum Stage {
    /// Nothing has been read, and the reader's `STREAM.INFO` may be a few seconds old.
    Newest,
    /// The first `count` filters are being read. The others are earlier subjects that other sources publish to, such
    /// as those of a single-file daemon. They are read afterwards, in the rare case that this is not far enough.
    Own { count: usize, is_info_fresh: bool },
    /// The filters after the first `count` are being read.
    Shared { count: usize },
}

impl JetStream {
    /// Starts a reverse scan of the stream that the relay publishes to. See [`Inspector::reverse_scan`] for `filters`.
    ///
    /// # Errors
    /// Fails if there is no connection or the stream cannot be read.
    pub(crate) async fn reverse_scan(&self, filters: Vec<String>) -> Result<ReverseScan, StreamReadError> {
        let context = self.read_context().await.ok_or_else(StreamReadError::disconnected)?;
        if !filters.is_empty() {
            let reader = StreamReader::open_cached(context.clone()).await?;
            if can_filter(&reader) {
                return Ok(ReverseScan::new(reader, filters));
            }
        }
        Ok(ReverseScan::new(StreamReader::open(context).await?, Vec::new()))
    }
}

impl Inspector {
    /// Starts a reverse scan of a stream. Returns `None` if the stream does not exist. `filters` is empty, or matches
    /// all subjects that the source has published to, starting with the current ones.
    ///
    /// # Errors
    /// Fails if the stream cannot be read.
    pub(crate) async fn reverse_scan(
        &self,
        stream: &str,
        domain: &str,
        filters: Vec<String>,
    ) -> Result<Option<ReverseScan>, StreamReadError> {
        Ok(self.reader(stream, domain).await?.map(|reader| ReverseScan::new(reader, filters)))
    }
}

/// Returns whether messages are stored under the subjects that they were published to.
fn can_filter(reader: &StreamReader) -> bool {
    reader.info.config.subject_transform.is_none()
}

/// Returns the server's clock minus ours, given a reader that was just opened. Old servers do not report their time.
fn clock_offset(reader: &StreamReader) -> Millis {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = Millis::try_from(since_epoch.as_millis()).unwrap_or(Millis::MAX);
    time::parse(&reader.info.ts).map_or(0, |server_time| server_time.saturating_sub(now))
}

impl ReverseScan {
    fn new(reader: StreamReader, filters: Vec<String>) -> Self {
        let filters = if can_filter(&reader) { filters } else { Vec::new() };
        let clock_offset = filters.is_empty().then(|| clock_offset(&reader));
        let last = reader.info.state.last_seq;
        Self { last, reader, page_len: FIRST_PAGE_LEN, filters, stage: Stage::Newest, clock_offset }
    }

    /// Starts a scan of another stream in the same domain. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if that stream cannot be read.
    pub(crate) async fn for_stream(&self, name: &str) -> Result<Option<Self>, StreamReadError> {
        let ReadContext { api, nats, .. } = &*self.reader.context;
        if none_if_missing(STREAM_NOT_FOUND, api.check_other_stream(name).await)?.is_none() {
            return Ok(None);
        }
        let reader = StreamReader::open(ReadContext::new(api.for_stream(name), nats.clone())).await?;
        Ok(Some(Self::new(reader, self.filters.clone())))
    }

    /// Returns the name of the stream.
    pub(crate) fn stream(&self) -> &str {
        &self.reader.context.api.stream
    }

    /// Reads the next older page and returns its events from `source`.
    ///
    /// # Errors
    /// Fails if the stream cannot be read. The next call retries the same page.
    pub(crate) async fn next_page(&mut self, source: &str) -> Result<StoredEventPage, StreamReadError> {
        // The last message of a filter could be too large for a leaf node connection.
        if matches!(self.stage, Stage::Newest) && !self.filters.is_empty() && self.reader.is_limited() {
            self.stage = Stage::Own { count: 1, is_info_fresh: false };
            self.last = u64::MAX;
        }
        let (events, is_last) = match self.stage {
            _ if self.filters.is_empty() => self.unfiltered_page(source).await?,
            Stage::Newest => self.newest_page(source).await?,
            Stage::Own { count, is_info_fresh } => {
                if !is_info_fresh {
                    self.refresh().await?;
                    self.stage = Stage::Own { count, is_info_fresh: true };
                }
                let (events, is_last) = self.filtered_page(0, count, source).await?;
                if is_last {
                    self.stage = Stage::Shared { count };
                    self.last = self.reader.info.state.last_seq;
                }
                (events, is_last && count == self.filters.len())
            }
            Stage::Shared { count } => self.filtered_page(count, self.filters.len(), source).await?,
        };
        let stream = self.stream().to_owned();
        let stream_created = self.reader.info.created.clone();
        Ok(StoredEventPage { stream, stream_created, clock_offset: self.clock_offset, events, is_last })
    }

    async fn refresh(&mut self) -> Result<(), RequestError> {
        self.reader = StreamReader::open(self.reader.context.clone()).await?;
        self.clock_offset = Some(clock_offset(&self.reader));
        self.last = self.last.min(self.reader.info.state.last_seq);
        Ok(())
    }

    /// Returns the first sequence of the next page.
    fn page_start(&self) -> u64 {
        self.last.saturating_sub(self.page_len).saturating_add(1).max(self.reader.info.state.first_seq).max(1)
    }

    /// Moves below a page, and returns whether it was the last.
    fn finish_page(&mut self, from: u64) -> bool {
        self.last = from - 1;
        self.last < self.reader.info.state.first_seq.max(1)
    }

    async fn unfiltered_page(&mut self, source: &str) -> Result<(Vec<StoredEvent>, bool), RequestError> {
        let from = self.page_start();
        let mut until = self.last;
        // An event above a message that may be too large for the link can make that message unnecessary.
        if let Some(seq) = self.reader.last_interrupted_in(&(from..=until)) {
            // Otherwise every retry would download the other messages again.
            self.reader.check_may_read(seq)?;
            let events = self.read_events(seq + 1..=until, source).await?;
            if !events.is_empty() {
                return Ok((events, self.finish_page(seq + 1)));
            }
            until = seq;
        }
        let events = self.read_events(from..=until, source).await?;
        self.page_len = (self.page_len * 4).min(MAX_PAGE_LEN);
        Ok((events, self.finish_page(from)))
    }

    async fn read_events(&self, range: RangeInclusive<u64>, source: &str) -> Result<Vec<StoredEvent>, RequestError> {
        let mut events = Vec::new();
        self.reader.scan(range, |entry| events.extend(StoredEvent::from_message(&entry.message, source))).await?;
        Ok(events)
    }

    /// Reads the last message of each filter, and sorts the filters by who published it.
    async fn newest_page(&mut self, source: &str) -> Result<(Vec<StoredEvent>, bool), RequestError> {
        let mut own = Vec::new();
        let mut shared = Vec::new();
        let mut newest = (0, None);
        for (index, filter) in self.filters.iter().enumerate() {
            let Some(message) = self.reader.last(filter).await? else { continue };
            self.reader.context.recent_ids.record(&message);
            let event = StoredEvent::from_message(&message, source);
            if event.is_none() && index > 0 {
                shared.push(filter.clone());
                continue;
            }
            own.push(filter.clone());
            if message.stream_seq > newest.0 {
                newest = (message.stream_seq, event);
            }
        }
        let is_last = own.is_empty() && shared.is_empty();
        self.stage = Stage::Own { count: own.len(), is_info_fresh: false };
        self.last = newest.0.saturating_sub(1);
        if !is_last {
            self.filters = [own, shared].concat();
        }
        Ok((newest.1.into_iter().collect(), is_last))
    }

    /// Reads a page of the filters in `start..end`, without the messages that an earlier filter matches.
    async fn filtered_page(
        &mut self,
        start: usize,
        end: usize,
        source: &str,
    ) -> Result<(Vec<StoredEvent>, bool), RequestError> {
        let from = self.page_start();
        let mut events = Vec::new();
        let mut most = 0;
        for (index, filter) in self.filters.iter().enumerate().take(end).skip(start) {
            let on_entry = &mut |StreamEntry { message, .. }| {
                if !self.filters[..index].iter().any(|earlier| matches(earlier, &message.subject)) {
                    events.extend(StoredEvent::from_message(&message, source));
                }
            };
            let mut page = PageRead { next: from, last: self.last, filter, limit: MAX_FILTERED_PAGE, on_entry };
            while page.remaining() > 0 {
                self.reader.read(&mut page).await?;
            }
            if page.next <= page.last {
                self.page_len = (self.last - from) / 4;
                return Ok((Vec::new(), false));
            }
            most = most.max(MAX_FILTERED_PAGE - page.limit);
        }
        if most <= MAX_FILTERED_PAGE / 8 {
            self.page_len = self.page_len.saturating_mul(4);
        }
        Ok((events, self.finish_page(from)))
    }
}
