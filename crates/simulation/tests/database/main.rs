//! Tests of the SQL and the state machines against real SQLite databases. The simulation tests the relay as a whole.

mod capture;
mod erase;
mod guest_reader;
mod holes;
mod inbox;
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
mod stored_records;
mod support;
mod table_copy;
mod tenants;
mod validation;
mod version_order;
mod webhook_maintenance;
mod webhook_operations;
