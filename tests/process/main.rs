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
mod flood;
mod health;
mod http;
mod inboxes;
mod input;
mod json;
mod kill;
mod leaf_nodes;
mod lifecycle;
mod maintenance;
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
