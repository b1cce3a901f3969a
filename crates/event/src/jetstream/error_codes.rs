//! JetStream error codes and their consequences for a rejected event.
//!
//! All interpretation of error codes is in this module. The codes come from `server/errors.json` in nats-server. An
//! error normally means that the attempt stored nothing. The two exceptions are [`PublishErrorKind::InProcess`] and
//! [`PublishErrorKind::OtherStream`].

use std::ops::RangeInclusive;

use serde::Deserialize;

use crate::jetstream::types::{ErrorClass, PublishResult};

/// The error object in a JetStream reply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ApiError {
    /// The HTTP-style status, such as 400, 404 or 503.
    pub code: u32,
    /// The JetStream error code, such as 10059.
    pub err_code: u32,
    pub description: String,
}

impl ApiError {
    /// Returns whether the store rejected the message because of its size. Some server versions write "to large".
    pub fn is_too_large_for_store(&self) -> bool {
        self.err_code == STORE_FAILED && matches!(self.description.as_str(), "message too large" | "message to large")
    }

    /// Returns whether the stream, account or server is out of storage.
    ///
    /// `STREAM.INFO` can succeed during such an outage, so only a publish shows that it is over.
    pub fn is_out_of_storage(&self) -> bool {
        matches!(self.err_code, 10_002 | 10_023 | 10_028 | 10_047 | STORE_FAILED | 10_120)
    }
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let description =
            if self.description.is_empty() { "rejected without a description" } else { &self.description };
        if self.err_code == 0 {
            write!(f, "{description}")
        } else {
            write!(f, "{description} (JetStream {})", self.err_code)
        }
    }
}

/// The stream does not exist.
pub const STREAM_NOT_FOUND: u32 = 10_059;
/// The consumer does not exist.
pub const CONSUMER_NOT_FOUND: u32 = 10_014;
/// No message matches the request.
pub const NO_MESSAGE_FOUND: u32 = 10_037;
/// A stream with this name but a different configuration already exists.
pub const STREAM_NAME_EXISTS: u32 = 10_058;
/// The request has a field that the server does not know. Servers reject this since 2.12.
pub const INVALID_JSON: u32 = 10_025;
/// The message exceeds the stream's `max_msg_size`.
pub const MESSAGE_TOO_LARGE: u32 = 10_054;
/// An atomic batch contains a duplicate message ID. The server does not say which.
pub const DUPLICATE_ID_IN_BATCH: u32 = 10_201;
/// The store is full or has a storage fault.
pub const STORE_FAILED: u32 = 10_077;

/// The classification of an error reply to a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishErrorKind {
    /// The request was rejected, and nothing was stored.
    Rejected(ErrorClass),
    /// An earlier attempt with the same ID is still being replicated, so the result is unknown.
    InProcess,
    /// Another stream with the same subject replied first, as can happen with leaf nodes. Ours may still reply.
    OtherStream,
    /// The whole batch was rejected for a reason that may not apply to every message. Resend them individually.
    SplitBatch,
}

/// Classifies the error reply to a publish. `is_batch` says whether the request was an atomic batch.
pub(crate) fn classify_publish_error(error: &ApiError, is_batch: bool) -> PublishErrorKind {
    match error.err_code {
        // "expected stream does not match". `Nats-Expected-Stream` names our stream, so another one replied.
        10_060 => return PublishErrorKind::OtherStream,
        // "duplicate message id is in process", on replicated streams. The first attempt may still fail.
        10_158 => return PublishErrorKind::InProcess,
        _ => {}
    }
    let class = error_class(error);
    // A batch fails as a whole. An error caused by one message, or by the batch protocol, must not count against the
    // other messages.
    if is_batch && class != ErrorClass::Outage {
        PublishErrorKind::SplitBatch
    } else {
        PublishErrorKind::Rejected(class)
    }
}

fn error_class(error: &ApiError) -> ErrorClass {
    // "maximum messages per subject exceeded" affects only this subject. The same code with "maximum messages
    // exceeded", "maximum bytes exceeded" or a disk fault affects all subjects.
    if error.err_code == STORE_FAILED && error.description.contains("per subject") {
        return ErrorClass::Subject;
    }
    if error.is_too_large_for_store() {
        return ErrorClass::Event;
    }
    let entry = ERROR_CODES.iter().find(|(codes, ..)| codes.contains(&error.err_code));
    // Fall back to the HTTP-style status for codes of other request types or newer servers.
    entry.and_then(|(_, class, _)| *class).unwrap_or(match error.code {
        429 => ErrorClass::Subject,
        503 | 500 => ErrorClass::Outage,
        _ => ErrorClass::Other,
    })
}

/// Every error code of nats-server 2.15, with its class and the reason for that class.
///
/// The class is `None` if a publish never returns the code. Account and cluster conditions count as outages even if
/// only other requests are known to return them.
pub const ERROR_CODES: &[(RangeInclusive<u32>, Option<ErrorClass>, &str)] = {
    use ErrorClass::{Event, Outage, Subject};
    &[
        (10_002..=10_002, Some(Outage), "the account has reached its resource limits, so all events wait"),
        (10_003..=10_003, None, "the server cannot parse the request"),
        (10_004..=10_010, Some(Outage), "the cluster currently has no peers, no leader or a different assignment"),
        (10_011..=10_022, None, "placement, consumers, external prefixes"),
        (10_023..=10_023, Some(Outage), "the server is out of resources"),
        (10_024..=10_026, None, "configuration of streams and consumers"),
        (10_027..=10_027, Some(Outage), "the account has too many streams"),
        (10_028..=10_028, Some(Outage), "memory storage is full"),
        (10_029..=10_034, None, "mirrors"),
        (10_035..=10_035, Some(Outage), "the account is not known to this server"),
        (10_036..=10_038, None, "reads and requests of the API"),
        (10_039..=10_039, Some(Outage), "JetStream is disabled for the account"),
        (10_040..=10_040, Some(Outage), "a peer is not a member of the cluster"),
        (10_041..=10_041, Some(Outage), "the replicas cannot reach consensus"),
        (10_042..=10_043, None, "restores, reads"),
        (10_044..=10_044, Some(Outage), "the server is not a member of the cluster"),
        (10_045..=10_046, None, "sources"),
        (10_047..=10_047, Some(Outage), "the server's disk or its storage limit is full"),
        (10_048..=10_050, None, "creating and deleting streams"),
        (10_051..=10_051, Some(Outage), "a general stream failure"),
        (10_052..=10_053, None, "configuration and limits of streams"),
        (MESSAGE_TOO_LARGE..=MESSAGE_TOO_LARGE, Some(Event), "larger than max_msg_size of the stream"),
        (10_055..=10_058, None, "configuration of streams, deleting messages"),
        (10_059..=10_059, Some(Outage), "the stream does not exist"),
        (10_060..=10_060, None, "see PublishErrorKind::OtherStream"),
        (10_061..=10_062, None, "replicas, restores"),
        (10_063..=10_063, Some(Subject), "an expected stream sequence does not match, but may later"),
        (10_064..=10_069, None, "snapshots, overlaps, templates"),
        (10_070..=10_071, Some(Subject), "an expected last message does not match, but may later"),
        (10_072..=10_075, None, "restores, templates, replicas"),
        (10_076..=10_076, Some(Outage), "JetStream is disabled"),
        (STORE_FAILED..=STORE_FAILED, Some(Outage), "the stream is full or its disk has failed"),
        (10_078..=10_095, None, "consumers"),
        (10_096..=10_096, Some(Outage), "the stream is being closed"),
        (10_097..=10_097, Some(Event), "more than 64 KiB of headers"),
        (10_098..=10_108, None, "consumers"),
        (10_109..=10_109, Some(Outage), "the stream is sealed and accepts no more messages"),
        (10_110..=10_110, None, "purges"),
        (10_111..=10_111, Some(Event), "the stream does not allow this rollup header"),
        (10_112..=10_112, None, "consumers"),
        (10_113..=10_113, Some(Outage), "the account requires max_bytes on its streams"),
        (10_114..=10_117, None, "consumers, subject details"),
        (10_118..=10_118, Some(Outage), "the stream is offline"),
        (10_119..=10_119, None, "consumers"),
        (10_120..=10_120, Some(Outage), "the account has no limits for the stream's tier, and therefore no storage"),
        (10_121..=10_121, None, "consumers"),
        (10_122..=10_122, Some(Outage), "max_bytes of the stream is above the account's limit"),
        (10_123..=10_123, None, "configuration of streams"),
        (10_124..=10_124, Some(Outage), "the stream is being moved"),
        (10_125..=10_157, None, "consumers, mirrors, sources"),
        (10_158..=10_158, None, "see PublishErrorKind::InProcess"),
        (10_159..=10_162, None, "priority groups"),
        (10_163..=10_164, Some(Subject), "an expected last message does not match, but may later"),
        (10_165..=10_166, Some(Event), "the stream does not allow this message TTL"),
        (10_167..=10_167, Some(Subject), "too many requests, so a later retry can succeed"),
        (10_168..=10_168, Some(Event), "a counter header was sent to a stream without counters"),
        (10_169..=10_169, Some(Outage), "a counter stream does not accept events"),
        (10_170..=10_172, Some(Event), "the counter header is invalid"),
        (10_173..=10_173, None, "mirrors"),
        // Batch errors:
        // - 10174: atomic publish was disabled in the meantime.
        // - 10175: the batch sequence is missing.
        // - 10176: the batch is incomplete, because of a gap, ten seconds without a message, a leader change or a
        //   rejected message.
        // - 10177: unsupported header, such as `Nats-Msg-Id` on a server older than 2.12.1.
        // - 10179: invalid batch ID.
        // - 10199: too many messages.
        // - 10200: invalid commit.
        // - 10201: a message ID is a duplicate.
        (10_174..=10_177, Some(Subject), "an atomic batch error, so the messages are sent individually"),
        (10_178..=10_178, None, "consumers"),
        (10_179..=10_179, Some(Subject), "an atomic batch error, so the messages are sent individually"),
        (10_180..=10_187, None, "reads, consumers, mirrors, API levels"),
        (10_188..=10_192, Some(Event), "the stream does not allow this schedule header"),
        (10_193..=10_193, Some(Event), "an expected-sequence header has no value"),
        (10_194..=10_194, Some(Outage), "the stream is offline"),
        (10_195..=10_198, None, "consumers, mirrors"),
        (10_199..=10_201, Some(Subject), "an atomic batch error, so the messages are sent individually"),
        (10_202..=10_202, Some(Outage), "cluster membership is changing"),
        (10_203..=10_203, Some(Event), "the stream does not allow this schedule header"),
        (10_204..=10_204, None, "consumers"),
        (10_205..=10_208, Some(Subject), "an atomic batch error, so the messages are sent individually"),
        (10_209..=10_209, None, "mirrors"),
        (10_210..=10_211, Some(Subject), "too many concurrent batches, so the messages are sent individually"),
        (10_212..=10_212, Some(Event), "the stream does not allow this schedule header"),
        (10_213..=10_222, None, "mirrors, sources, consumers"),
        (10_223..=10_223, Some(Event), "the stream does not allow this schedule header"),
        (10_224..=10_225, None, "cluster recovery, consumers"),
        (10_226..=10_226, Some(Outage), "the stream is being reconfigured"),
    ]
};

/// The status of a publish to a subject on which no stream listens.
pub const NO_RESPONDERS: u32 = 503;

/// Returns the result for a "no responders" reply (status 503).
///
/// `stream_usable` comes from a `STREAM.INFO` request made afterwards. If the stream is healthy, the subject is at
/// fault: it is malformed (`a..b`) or the stream does not cover it.
pub fn no_responders(stream_usable: bool) -> PublishResult {
    let (class, detail) = if stream_usable {
        (ErrorClass::Subject, "no responders on this subject: the stream does not cover it or currently has no leader")
    } else {
        (ErrorClass::Outage, "no responders on this subject: the stream is unavailable")
    };
    PublishResult::Rejected { class, code: NO_RESPONDERS, detail: detail.into() }
}

/// Returns the result for a publish that the user has no permission for.
///
/// The server reports this in an `-ERR` line that names the subject but not the message. `is_only_request` says that no
/// other request to this subject is waiting for a reply. If there are others, some may have been stored before the
/// permission was revoked, and their acks are still to come.
pub fn forbidden(subject: &str, is_only_request: bool) -> PublishResult {
    PublishResult::Rejected {
        class: if is_only_request { ErrorClass::Subject } else { ErrorClass::Forbidden },
        code: 0,
        detail: format!("this NATS user may not publish to {subject}; allow the subject in the user's permissions"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(code: u32, err_code: u32, description: &str) -> ApiError {
        ApiError { code, err_code, description: description.into() }
    }

    #[test]
    fn known_codes_are_classified() {
        use ErrorClass::{Event, Other, Outage, Subject};
        let table: &[(u32, u32, &str, ErrorClass)] = &[
            (400, 10_054, "message size exceeds maximum allowed", Event),
            (400, 10_097, "header size exceeds maximum allowed of 64k", Event),
            (400, 10_166, "per-message TTL is disabled", Event),
            (503, 10_077, "maximum messages exceeded", Outage),
            (503, 10_077, "maximum bytes exceeded", Outage),
            (503, 10_077, "maximum messages per subject exceeded", Subject),
            (503, 10_077, "no space left on device", Outage),
            (503, 10_077, "message too large", Event),
            (503, 10_077, "message to large", Event),
            (503, 10_077, "write 1.blk: file too large", Outage),
            (400, 10_120, "no JetStream default or applicable tiered limit present", Outage),
            (400, 10_044, "server is not a member of the cluster", Outage),
            (400, 10_124, "stream move already in progress", Outage),
            (400, 10_202, "cluster member change is in progress", Outage),
            (503, 10_023, "insufficient resources", Outage),
            (500, 10_047, "insufficient storage resources available", Outage),
            (400, 10_002, "resource limits exceeded for account", Outage),
            (503, 10_076, "jetstream not enabled", Outage),
            (503, 10_039, "jetstream not enabled for account", Outage),
            (503, 10_008, "jetstream system temporarily unavailable", Outage),
            (404, 10_059, "stream not found", Outage),
            (400, 10_109, "invalid operation on sealed stream", Outage),
            (500, 10_118, "stream is offline", Outage),
            (429, 10_167, "too many requests", Subject),
            (400, 10_071, "wrong last sequence: 7", Subject),
            (400, 10_003, "bad request", Other),
            (400, 19_999, "a code of a later server", Other),
            (429, 19_999, "a code of a later server", Subject),
            (503, 19_999, "a code of a later server", Outage),
            (0, 0, "", Other),
        ];
        for (code, err_code, description, class) in table {
            let actual = classify_publish_error(&error(*code, *err_code, description), false);
            assert_eq!(actual, PublishErrorKind::Rejected(*class), "{err_code} {description}");
        }
    }

    #[test]
    fn table_lists_every_code_once_in_order() {
        let mut next = 10_002;
        for (codes, _, reason) in ERROR_CODES {
            assert_eq!(*codes.start(), next, "{reason}");
            assert!(!reason.is_empty());
            next = codes.end() + 1;
        }
        assert_eq!(next, 10_227, "the last code of nats-server 2.15.1 is 10226");
    }

    #[test]
    fn undecided_errors_are_not_rejections() {
        for is_batch in [false, true] {
            assert_eq!(
                classify_publish_error(&error(400, 10_060, "expected stream does not match"), is_batch),
                PublishErrorKind::OtherStream
            );
            assert_eq!(
                classify_publish_error(&error(409, 10_158, "duplicate message id is in process"), is_batch),
                PublishErrorKind::InProcess
            );
        }
    }

    #[test]
    fn batch_is_split_unless_the_error_is_an_outage() {
        for code in [10_054, 10_071, 10_164, 10_165, 10_167, 10_174, 10_176, 10_177, 10_199, 10_201, 10_210, 10_003] {
            assert_eq!(classify_publish_error(&error(400, code, ""), true), PublishErrorKind::SplitBatch, "{code}");
        }
        assert_eq!(
            classify_publish_error(&error(503, 10_077, "message too large"), true),
            PublishErrorKind::SplitBatch
        );
        for code in [10_059, 10_076, 10_077, 10_109, 10_023, 10_120] {
            assert_eq!(
                classify_publish_error(&error(503, code, ""), true),
                PublishErrorKind::Rejected(ErrorClass::Outage),
                "{code}"
            );
        }
    }

    #[test]
    fn batch_codes_do_not_count_against_a_single_message() {
        for code in [10_174, 10_176, 10_199, 10_201, 10_210] {
            assert_eq!(
                classify_publish_error(&error(400, code, ""), false),
                PublishErrorKind::Rejected(ErrorClass::Subject),
                "{code}"
            );
        }
    }

    #[test]
    fn api_error_displays_description_and_code() {
        assert_eq!(error(404, 10_059, "stream not found").to_string(), "stream not found (JetStream 10059)");
        assert_eq!(error(500, 0, "").to_string(), "rejected without a description");
    }
}
