//! End-to-end tests that run the `outboxd` executable against a real nats-server and real SQLite databases.
//!
//! The tests observe only external behavior: tables, published messages, command output and exit codes.
//!
//! Plain `cargo test` runs the tests that `quick.txt` lists. The others need `--features full`.

// Replaces `#[test]` in every module with the attribute that applies `quick.txt`.
#[macro_use]
extern crate outboxd_test_macros;

#[path = "../support/mod.rs"]
mod support;

mod capture;
mod chaos;
mod classic;
#[cfg(target_os = "linux")]
mod closed_file;
mod cluster;
mod command_line;
mod commands;
mod compatibility;
mod consuming;
mod copied_file;
mod copy;
mod demo;
mod dev;
mod docs;
mod doctor;
mod erase;
mod event_log;
mod examples;
mod exceptions;
mod health;
mod http_delivery;
mod http_ingest;
mod idle;
mod inboxes;
mod input_validation;
mod json;
mod kill;
mod leaf_nodes;
mod lifecycle;
mod maintenance;
mod memory_limits;
mod operator;
mod other_version;
mod outage;
mod poison;
mod polling;
mod quotations;
mod rate_limit;
mod readme;
mod rejections;
mod released;
mod reload;
mod restore;
#[cfg(target_os = "linux")]
mod service_manager;
mod shared_database;
mod slow_link;
mod storage;
mod stream_loss;
mod symbolic_links;
mod system_roots;
mod tenants;
mod unwritable;
mod upgrade_rollback;
mod verify;
mod waiting;
mod webhooks;
