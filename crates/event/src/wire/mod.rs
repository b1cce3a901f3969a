//! The wire format of an event: the body and the headers that are the same for a stream and for a webhook.
//!
//! `docs/reference/wire.md` describes the format for receivers. `jetstream::message` and `webhook::request` add what is
//! specific to their destination.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`validation`] | Reject an event that no destination can take |
//! | [`escape`] | Percent-encode header values, subject tokens and path segments |
//! | [`headers`] | Write the `ce-*` and `Outboxd-*` headers |
//! | [`body`] | Encode the body as the stored envelope or as a structured CloudEvent |

pub mod body;
pub mod escape;
pub mod headers;
pub mod validation;
