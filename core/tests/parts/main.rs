//! The parts of the core, each by itself, most of them on real SQLite files. The relay as a whole is played by the simulation.

mod capture;
mod guards;
mod inbox_docs;
mod lease;
mod migrate;
mod model;
mod operate;
mod ordering;
mod publisher;
mod replay;
