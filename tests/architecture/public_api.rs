//! Pins the public Rust API.

use crate::source::read;

/// The items that semantic versioning covers. Changing a line here changes the public API.
const SURFACE: &str = "
src/lib.rs
  pub use library::{Builder, Daemon, Error, Inbound, Status, init};
  pub use outboxd_core::{EnqueueError, Event, Receipt, rusqlite};
core/src/lib.rs
  pub use enqueue::{EnqueueError, Event, Receipt, Statement, Value};
  pub use rusqlite;
  pub struct InitError(String);
  pub fn init(database: impl AsRef<std::path::Path>) -> Result<(), InitError> {
core/src/enqueue.rs
  pub struct Event {
  pub struct Statement {
    pub sql: &'static str,
    pub values: Vec<Value>,
  pub enum Value {
    Null,
    Integer(i64),
    Text(String),
  pub struct Receipt {
    pub event_id: String,
    pub aggregate_version: i64,
    pub is_new: bool,
  pub enum EnqueueError {
    NoTransaction,
    Invalid(String),
    Conflict(String),
    NoOutbox,
    Database(#[source] Arc<rusqlite::Error>),
    pub fn new(
    pub fn data(mut self, data: &(impl Serialize + ?Sized)) -> Self {
    pub fn version(mut self, version: i64) -> Self {
    pub fn id(mut self, id: impl Into<String>) -> Self {
    pub fn schema_version(mut self, version: i64) -> Self {
    pub fn occurred_at(mut self, at: SystemTime) -> Self {
    pub fn not_before(mut self, at: SystemTime) -> Self {
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
    pub fn enqueue(&self, transaction: &Connection) -> Result<Receipt, EnqueueError> {
    pub fn statement(&self) -> Result<Statement, EnqueueError> {
src/library/daemon.rs
  pub struct Daemon(Option<EmbeddedDaemon>);
  pub struct Builder {
  pub enum Error {
    Config(String),
    Database(String),
    Ended(String),
    Forced,
  pub struct Status {
    pub state: String,
    pub is_connected: bool,
    pub pending: u64,
    pub failed: u64,
    pub published: u64,
    pub oldest_pending_age: Duration,
    pub json: String,
    pub fn builder() -> Builder {
    pub fn status(&self) -> Result<Status, Error> {
    pub fn stop(mut self) -> Result<(), Error> {
    pub fn config(mut self, toml: impl Into<String>) -> Self {
    pub fn config_file(mut self, path: impl Into<PathBuf>) -> Self {
    pub fn on<F>(mut self, event_type: &str, apply: F) -> Self
    pub fn grace(mut self, grace: Duration) -> Self {
    pub fn start(self) -> Result<Daemon, Error> {
src/library/inbound.rs
  pub struct Inbound<'a> {
    pub source: &'a str,
    pub event_id: &'a str,
    pub event_type: &'a str,
    pub aggregate_type: Option<&'a str>,
    pub aggregate_id: Option<&'a str>,
    pub aggregate_version: Option<i64>,
    pub fn data<T: Deserialize<'a>>(&self) -> Result<T, Box<dyn Error + Send + Sync>> {
src/library/mod.rs
  pub fn init(database: impl AsRef<Path>) -> Result<(), Error> {
";

/// Returns the lines of a file that declare something public: items, fields, and the variants of public enums.
fn public_lines(text: &str) -> Vec<&str> {
    let mut inside_enum = false;
    let mut found = Vec::new();
    for line in text.lines() {
        inside_enum = if line.starts_with("pub enum ") { true } else { inside_enum && line != "}" };
        let code = line.trim_start();
        let is_variant = inside_enum && line.starts_with("    ") && code.starts_with(|c: char| c.is_ascii_uppercase());
        if is_variant || (code.starts_with("pub ") && !code.starts_with("pub use ")) {
            found.push(line);
        }
    }
    found
}

/// Returns the public items of a `lib.rs`, and asserts that its modules are hidden from the documentation.
fn root_lines(text: &str) -> Vec<&str> {
    let mut previous = "";
    let mut found = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with("#[cfg(")) {
        if line.starts_with("pub mod ") {
            assert_eq!(previous, "#[doc(hidden)]", "{line} must not be part of the API");
        } else if line.starts_with("pub ") {
            found.push(line);
        }
        previous = line;
    }
    found
}

#[test]
fn public_api_is_unchanged() {
    let mut surface = String::from("\n");
    for name in ["src/lib.rs", "core/src/lib.rs"] {
        surface += &format!("{name}\n");
        surface.extend(root_lines(&read(name)).iter().map(|line| format!("  {line}\n")));
    }
    for name in ["core/src/enqueue.rs", "src/library/daemon.rs", "src/library/inbound.rs", "src/library/mod.rs"] {
        surface += &format!("{name}\n");
        for line in public_lines(&read(name)) {
            surface += &format!("{}{}\n", if line.starts_with(' ') { "    " } else { "  " }, line.trim_start());
        }
    }
    assert_eq!(surface, SURFACE, "the current API is:{surface}");
}
