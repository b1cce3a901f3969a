//! End-to-end tests that run the `outboxd` executable against a real nats-server and real SQLite databases.
//!
//! The tests observe only external behavior: tables, published messages, command output and exit codes.

#[path = "../support/mod.rs"]
mod support;

mod capture;
mod chaos;
mod classic;
mod cluster;
mod compatibility;
mod consuming;
mod demo;
mod docs;
mod doctor;
mod examples;
mod health;
mod http_ingest;
mod inboxes;
mod input_validation;
mod json;
mod kill;
mod leaf_nodes;
mod lifecycle;
mod maintenance;
mod memory_limits;
mod operator;
mod outage;
mod pace;
mod poison;
mod posting;
mod quiet;
mod readme;
mod refusals;
mod released;
mod reload;
mod restore;
mod service_manager;
mod sharing;
mod storage;
mod upgrade;
mod verify;
