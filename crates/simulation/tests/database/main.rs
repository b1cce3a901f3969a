//! Tests of the core crate against real SQLite databases. The simulation tests the relay as a whole.

mod capture;
mod erase;
mod guest_reader;
mod holes;
mod inbox_docs;
mod lease;
mod migrate;
mod migration_script;
mod model;
mod operations;
mod ordering;
mod own_records;
mod publisher;
mod replay;
mod support;
mod table_copy;
mod tenants;
mod validation;
mod webhook_maintenance;
mod webhook_operations;
