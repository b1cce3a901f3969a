//! Tests that run the real executable against a real nats-server and real SQLite files, and judge it from outside: by
//! its tables, its wire, its command line, its exit codes.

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
