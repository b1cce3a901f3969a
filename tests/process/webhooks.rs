//! Webhooks, tested against a real HTTPS server. The submodules share these imports through `use super::*`.

mod batches;
mod bench;
mod client;
mod delivery;
mod failures;
mod filtered;
mod lifecycle;
mod maintenance;
mod operations;
mod outcomes;
mod recipes;
mod renames;
mod request_log;
mod stalls;
mod status;
mod test_command;

use outboxd_lab::application::{EventGenerator, NewEvent};
use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Request, Response};

use crate::support::webhooks::*;
use crate::support::{
    World, assert_contains, await_containing, await_i64, await_log, await_status, code_block, emit_event, eventually,
    execute, query_i64, run, run_args, run_expecting, run_json, s,
};
