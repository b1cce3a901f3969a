//! Error codes of JetStream, and what each means for the event that was refused with it: the only place where they are read.
//!
//! Codes: nats-server, `server/errors.json`. A refusal by code means that nothing was stored by this try; the two
//! exceptions, where the outcome stays open, have a [`Meaning`] of their own.

use std::ops::RangeInclusive;

use serde::Deserialize;

use crate::relay::decide::{Class, Outcome};

/// The error object of a JetStream answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ApiError {
    /// In the manner of HTTP: 400, 404, 503.
    pub code: u32,
    /// The precise one: 10059 and its like.
    pub err_code: u32,
    pub description: String,
}

impl ApiError {
    /// Whether the store refused this message for its size. Some server versions write "to large".
    pub fn is_too_large_for_store(&self) -> bool {
        self.err_code == STORE_FAILED && matches!(self.description.as_str(), "message too large" | "message to large")
    }

    /// Whether the stream, the account or the server has no storage for messages. `STREAM.INFO` may succeed all the while, so
    /// only a publish shows that such an outage is over.
    pub fn is_out_of_room(&self) -> bool {
        matches!(self.err_code, 10_002 | 10_023 | 10_028 | 10_047 | STORE_FAILED | 10_120)
    }
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let words = if self.description.is_empty() { "refused without a reason" } else { &self.description };
        if self.err_code == 0 { write!(f, "{words}") } else { write!(f, "{words} (JetStream {})", self.err_code) }
    }
}

/// No stream of that name.
pub const STREAM_NOT_FOUND: u32 = 10_059;
/// No consumer of that name.
pub const CONSUMER_NOT_FOUND: u32 = 10_014;
/// Nothing (more) to read.
pub const NO_MESSAGE_FOUND: u32 = 10_037;
/// Somebody made a stream of that name, but another one, in between.
pub const STREAM_NAME_EXISTS: u32 = 10_058;
/// A request with a field that the server does not know (strict since 2.12).
pub const INVALID_JSON: u32 = 10_025;
/// Larger than `max_msg_size` of the stream.
pub const MESSAGE_TOO_LARGE: u32 = 10_054;
/// One of the ids of an atomic batch is known; the server does not say which.
pub const KNOWN_ID_IN_BATCH: u32 = 10_201;
/// The store refused: full, or a storage fault.
pub const STORE_FAILED: u32 = 10_077;

/// What an error answer to a publish means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meaning {
    /// Refused, nothing stored.
    Refused(Class),
    /// Another try of the same id is still on its way through the stream's replicas: neither stored nor refused yet.
    InProcess,
    /// Another stream over the same subject (leaf node and hub) spoke first; ours may still answer.
    OtherStream,
    /// The run was refused whole for a reason that its messages need not share: they are sent one by one.
    Unbundle,
}

/// Reads the error of a publish; `run` tells whether it was an atomic batch.
pub fn of_publish(error: &ApiError, run: bool) -> Meaning {
    match error.err_code {
        // "expected stream does not match": we name our stream in Nats-Expected-Stream, so this is another stream
        10_060 => return Meaning::OtherStream,
        // duplicate message id is in process (replicated streams): the first try may still fail
        10_158 => return Meaning::InProcess,
        _ => {}
    }
    let class = class_of(error);
    // a run is all or nothing: what one of its messages caused must not be charged to the others, and what the batch
    // protocol itself refused says nothing about them
    if run && class != Class::Outage { Meaning::Unbundle } else { Meaning::Refused(class) }
}

fn class_of(error: &ApiError) -> Class {
    // "maximum messages per subject exceeded" hits this subject only; "maximum messages exceeded", "maximum bytes
    // exceeded" and faults of the disk hit all
    if error.err_code == STORE_FAILED && error.description.contains("per subject") {
        return Class::Subject;
    }
    if error.is_too_large_for_store() {
        return Class::Row;
    }
    let entry = CODES.iter().find(|(codes, ..)| codes.contains(&error.err_code));
    // an answer to another kind of request, or a code of a later server: its HTTP-like class decides
    entry.and_then(|(_, class, _)| *class).unwrap_or(match error.code {
        429 => Class::Subject,
        503 | 500 => Class::Outage,
        _ => Class::Counted,
    })
}

/// Every code of nats-server 2.15, what it means for an event that was refused with it, and why. `None`: no publish is
/// answered with it. A state of the account or the cluster is an outage even if only other requests are known to get its code.
pub const CODES: &[(RangeInclusive<u32>, Option<Class>, &str)] = {
    use Class::{Outage, Row, Subject};
    &[
        (10_002..=10_002, Some(Outage), "the account has no room left: everybody's events wait until it has"),
        (10_003..=10_003, None, "a request that the server cannot read"),
        (10_004..=10_010, Some(Outage), "the cluster has no peers, no leader or another assignment at the moment"),
        (10_011..=10_022, None, "placement, consumers, external prefixes"),
        (10_023..=10_023, Some(Outage), "the server has no resources left"),
        (10_024..=10_026, None, "configuration of streams and consumers"),
        (10_027..=10_027, Some(Outage), "the account has too many streams"),
        (10_028..=10_028, Some(Outage), "memory storage is full"),
        (10_029..=10_034, None, "mirrors"),
        (10_035..=10_035, Some(Outage), "the account is not known to this server"),
        (10_036..=10_038, None, "reads and requests of the API"),
        (10_039..=10_039, Some(Outage), "JetStream is off for the account"),
        (10_040..=10_040, Some(Outage), "a peer is not a member of the cluster"),
        (10_041..=10_041, Some(Outage), "the replicas cannot agree"),
        (10_042..=10_043, None, "restores, reads"),
        (10_044..=10_044, Some(Outage), "the server is not a member of the cluster"),
        (10_045..=10_046, None, "sources"),
        (10_047..=10_047, Some(Outage), "the server's disk or its storage limit is full"),
        (10_048..=10_050, None, "making and deleting streams"),
        (10_051..=10_051, Some(Outage), "a fault of the stream as a whole"),
        (10_052..=10_053, None, "configuration and limits of streams"),
        (MESSAGE_TOO_LARGE..=MESSAGE_TOO_LARGE, Some(Row), "larger than max_msg_size of the stream"),
        (10_055..=10_058, None, "configuration of streams, deleting messages"),
        (10_059..=10_059, Some(Outage), "there is no such stream"),
        (10_060..=10_060, None, "see Meaning::OtherStream"),
        (10_061..=10_062, None, "replicas, restores"),
        (10_063..=10_063, Some(Subject), "a condition on the stream's sequence, which may hold later"),
        (10_064..=10_069, None, "snapshots, overlaps, templates"),
        (10_070..=10_071, Some(Subject), "a condition on the last message, which may hold later"),
        (10_072..=10_075, None, "restores, templates, replicas"),
        (10_076..=10_076, Some(Outage), "JetStream is off"),
        (STORE_FAILED..=STORE_FAILED, Some(Outage), "the stream is full, or its disk at fault"),
        (10_078..=10_095, None, "consumers"),
        (10_096..=10_096, Some(Outage), "the stream is being closed"),
        (10_097..=10_097, Some(Row), "more than 64 KiB of headers"),
        (10_098..=10_108, None, "consumers"),
        (10_109..=10_109, Some(Outage), "the stream is sealed: nothing is taken any more"),
        (10_110..=10_110, None, "purges"),
        (10_111..=10_111, Some(Row), "a header of a rollup that the stream does not take"),
        (10_112..=10_112, None, "consumers"),
        (10_113..=10_113, Some(Outage), "the account requires max_bytes on its streams"),
        (10_114..=10_117, None, "consumers, subject details"),
        (10_118..=10_118, Some(Outage), "the stream is offline"),
        (10_119..=10_119, None, "consumers"),
        (10_120..=10_120, Some(Outage), "the account has no limits for the stream's tier, and so no storage"),
        (10_121..=10_121, None, "consumers"),
        (10_122..=10_122, Some(Outage), "max_bytes of the stream is above the account's limit"),
        (10_123..=10_123, None, "configuration of streams"),
        (10_124..=10_124, Some(Outage), "the stream is being moved"),
        (10_125..=10_157, None, "consumers, mirrors, sources"),
        (10_158..=10_158, None, "see Meaning::InProcess"),
        (10_159..=10_162, None, "priority groups"),
        (10_163..=10_164, Some(Subject), "a condition on the last message, which may hold later"),
        (10_165..=10_166, Some(Row), "a time to live that the stream does not take"),
        (10_167..=10_167, Some(Subject), "too much at once: it passes a little later"),
        (10_168..=10_168, Some(Row), "a counter's header on a stream without counters"),
        (10_169..=10_169, Some(Outage), "a stream of counters takes no events"),
        (10_170..=10_172, Some(Row), "a counter's header that cannot be"),
        (10_173..=10_173, None, "mirrors"),
        // 10174 atomic publish disabled meanwhile · 10175 sequence missing · 10176 incomplete: a gap, ten seconds without a
        // message, another leader, or one message of it refused · 10177 unsupported header (a server older than 2.12.1 and
        // Nats-Msg-Id) · 10179 bad id · 10199 too many messages · 10200 bad commit · 10201 one of the ids is known, the
        // server does not say which
        (10_174..=10_177, Some(Subject), "of a batch: its messages pass one by one"),
        (10_178..=10_178, None, "consumers"),
        (10_179..=10_179, Some(Subject), "of a batch: its messages pass one by one"),
        (10_180..=10_187, None, "reads, consumers, mirrors, levels of the API"),
        (10_188..=10_192, Some(Row), "a schedule's header that the stream does not take"),
        (10_193..=10_193, Some(Row), "a condition without its number"),
        (10_194..=10_194, Some(Outage), "the stream is offline"),
        (10_195..=10_198, None, "consumers, mirrors"),
        (10_199..=10_201, Some(Subject), "of a batch: its messages pass one by one"),
        (10_202..=10_202, Some(Outage), "the members of the cluster are changing"),
        (10_203..=10_203, Some(Row), "a schedule's header that the stream does not take"),
        (10_204..=10_204, None, "consumers"),
        (10_205..=10_208, Some(Subject), "of a batch: its messages pass one by one"),
        (10_209..=10_209, None, "mirrors"),
        (10_210..=10_211, Some(Subject), "too many batches at once: its messages pass one by one"),
        (10_212..=10_212, Some(Row), "a schedule's header that the stream does not take"),
        (10_213..=10_222, None, "mirrors, sources, consumers"),
        (10_223..=10_223, Some(Row), "a schedule's header that the stream does not take"),
        (10_224..=10_225, None, "rescue of a cluster, consumers"),
        (10_226..=10_226, Some(Outage), "the stream is being reconfigured"),
    ]
};

/// Status 503 instead of an answer: nobody listens on the subject. `usable` is what `STREAM.INFO` said afterwards:
/// with a healthy stream it is this subject (`a..b`, or one that the stream does not cover), else the stream.
pub fn no_responders(usable: bool) -> Outcome {
    let (class, detail) = if usable {
        (Class::Subject, "nobody answers on this subject: the stream does not cover it, or has no leader right now")
    } else {
        (Class::Outage, "nobody answers on this subject: the stream is not there")
    };
    Outcome::Refused { class, code: 503, detail: detail.into() }
}

/// A publish that this account may not do: the server says so in an error line of its own, never in a reply. `alone`: there
/// is no other to this subject without an answer. Else some may have been taken before the right was, and their acks are
/// still to come.
pub fn forbidden(subject: &str, alone: bool) -> Outcome {
    Outcome::Refused {
        class: if alone { Class::Subject } else { Class::Forbidden },
        code: 0,
        detail: format!("the server forbids this user to publish to {subject}: allow it in the user's permissions"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(code: u32, err_code: u32, description: &str) -> ApiError {
        ApiError { code, err_code, description: description.into() }
    }

    #[test]
    fn every_known_code_has_its_class() {
        use Class::{Counted, Outage, Row, Subject};
        let table: &[(u32, u32, &str, Class)] = &[
            (400, 10_054, "message size exceeds maximum allowed", Row),
            (400, 10_097, "header size exceeds maximum allowed of 64k", Row),
            (400, 10_166, "per-message TTL is disabled", Row),
            (503, 10_077, "maximum messages exceeded", Outage),
            (503, 10_077, "maximum bytes exceeded", Outage),
            (503, 10_077, "maximum messages per subject exceeded", Subject),
            (503, 10_077, "no space left on device", Outage),
            (503, 10_077, "message too large", Row),
            (503, 10_077, "message to large", Row),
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
            (400, 10_003, "bad request", Counted),
            (400, 19_999, "a code of a later server", Counted),
            (429, 19_999, "a code of a later server", Subject),
            (503, 19_999, "a code of a later server", Outage),
            (0, 0, "", Counted),
        ];
        for (code, err_code, description, class) in table {
            let got = of_publish(&error(*code, *err_code, description), false);
            assert_eq!(got, Meaning::Refused(*class), "{err_code} {description}");
        }
    }

    #[test]
    fn the_table_has_every_code_once_and_in_order() {
        let mut next = 10_002;
        for (codes, _, why) in CODES {
            assert_eq!(*codes.start(), next, "{why}");
            assert!(!why.is_empty());
            next = codes.end() + 1;
        }
        assert_eq!(next, 10_227, "the last code of nats-server 2.15.1 is 10226");
    }

    #[test]
    fn open_outcomes_are_no_refusals() {
        for run in [false, true] {
            assert_eq!(of_publish(&error(400, 10_060, "expected stream does not match"), run), Meaning::OtherStream);
            assert_eq!(of_publish(&error(409, 10_158, "duplicate message id is in process"), run), Meaning::InProcess);
        }
    }

    #[test]
    fn a_run_is_never_charged_for_one_of_its_messages() {
        for code in [10_054, 10_071, 10_164, 10_165, 10_167, 10_174, 10_176, 10_177, 10_199, 10_201, 10_210, 10_003] {
            assert_eq!(of_publish(&error(400, code, ""), true), Meaning::Unbundle, "{code}");
        }
        assert_eq!(of_publish(&error(503, 10_077, "message too large"), true), Meaning::Unbundle);
        for code in [10_059, 10_076, 10_077, 10_109, 10_023, 10_120] {
            assert_eq!(of_publish(&error(503, code, ""), true), Meaning::Refused(Class::Outage), "{code}");
        }
    }

    #[test]
    fn the_same_batch_codes_on_a_single_message_cost_it_nothing() {
        for code in [10_174, 10_176, 10_199, 10_201, 10_210] {
            assert_eq!(of_publish(&error(400, code, ""), false), Meaning::Refused(Class::Subject), "{code}");
        }
    }

    #[test]
    fn an_api_error_reads_as_a_sentence() {
        assert_eq!(error(404, 10_059, "stream not found").to_string(), "stream not found (JetStream 10059)");
        assert_eq!(error(500, 0, "").to_string(), "refused without a reason");
    }
}
