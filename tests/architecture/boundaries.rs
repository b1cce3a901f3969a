//! Where clocks, SQL and file access are allowed.

use syn::visit::Visit;

use crate::assert_none;
use crate::source::{Source, all_sources, library_sources, root, sources};

/// Modules that perform no I/O and take time and randomness as arguments.
const PURE: &[&str] = &[
    "crates/capture/src/external/store/comparison.rs",
    "crates/event/src",
    "crates/inbox/src/consumer",
    "crates/inbox/src/consumer.rs",
    "crates/inbox/src/rules",
    "crates/inbox/src/types.rs",
    "crates/relay/src/leader",
    "crates/capture/src/external/reader/progress.rs",
    "crates/capture/src/external/reader/scan/missing.rs",
    "crates/capture/src/external/reader/scan/timer.rs",
    "crates/capture/src/external/reader/schedule.rs",
    "crates/relay/src/publisher",
    "crates/tenants/src/scheduler",
    "crates/tenants/src/scheduler.rs",
    "crates/relay/src/webhook/health.rs",
    "crates/relay/src/webhook/state_machine",
    "crates/relay/src/webhook/state_machine.rs",
    "crates/relay/src/webhook/window.rs",
];

/// The files in [`PURE`] directories that carry out the effects of a state machine.
const PURE_EXCEPTIONS: &[&str] = &[
    "crates/inbox/src/consumer/job.rs",
    "crates/relay/src/leader/jobs.rs",
    "crates/relay/src/leader/store.rs",
    "crates/relay/src/publisher/jobs.rs",
];

const IMPURE: &[&str] =
    &["SystemTime::now", "Instant::now", "rusqlite", "async", "await", "thread", "fs", "net", "env"];

#[test]
fn decision_logic_is_pure() {
    let is_pure =
        |source: &Source| source.is_in(PURE.iter().copied()) && !source.is_in(PURE_EXCEPTIONS.iter().copied());
    assert_none(library_sources().into_iter().filter(is_pure).flat_map(|source| source.mentions(IMPURE)));
    assert_eq!(Source::new("core/src/x.rs", "fn f() { std::time::Instant::now(); }").mentions(IMPURE).len(), 1);
}

/// How SQL statements start. Messages for users do not start with these upper-case words.
const SQL_KEYWORDS: &[&str] = &[
    "SELECT ",
    "INSERT ",
    "UPDATE ",
    "DELETE ",
    "CREATE ",
    "DROP ",
    "ALTER ",
    "PRAGMA ",
    "BEGIN IMMEDIATE",
    "COMMIT",
    "ROLLBACK",
    "SAVEPOINT ",
    "VACUUM",
    "WITH RECURSIVE ",
];

/// The only SQL allowed in the daemon's crate, and only in `src/database`. None of it names a table.
const TRANSACTION_CONTROL: &[&str] = &[
    "BEGIN",
    "BEGIN IMMEDIATE; ROLLBACK",
    "PRAGMA data_version",
    "PRAGMA page_size",
    "RELEASE job",
    "ROLLBACK",
    "ROLLBACK TO job",
    "SAVEPOINT job",
];

fn sql_statements(source: &Source) -> Vec<String> {
    let is_sql = |text: &str| SQL_KEYWORDS.iter().any(|keyword| text.trim_start().starts_with(keyword));
    let is_allowed = |text: &str| source.is_in(["src/database"]) && TRANSACTION_CONTROL.contains(&text);
    let statements = source.strings.iter().filter(|(text, _)| is_sql(text) && !is_allowed(text));
    statements.map(|(text, line)| source.violation(*line, format!("{text:?}"))).collect()
}

#[test]
fn daemon_contains_no_sql() {
    assert_none(sources("src").iter().flat_map(sql_statements));
    let count = |path: &str, text: &str| sql_statements(&Source::new(path, text)).len();
    assert_eq!(count("src/cli/x.rs", "const Q: &str = \"\\\n  SELECT 1\";"), 1);
    assert_eq!(count("src/cli/x.rs", "const Q: &str = \"\n  SELECT 1\";"), 1);
    assert_eq!(count("src/database/x.rs", "fn f() { g(\"SAVEPOINT job\"); g(\"DELETE FROM t\") }"), 1);
}

const OPEN_DATABASE: &[&str] =
    &["Connection::open", "Connection::open_with_flags", "Connection::open_with_flags_and_vfs", "Manager::new"];

#[test]
fn daemon_opens_no_database_itself() {
    assert_none(sources("src").iter().flat_map(|source| source.mentions(OPEN_DATABASE)));
    let source = Source::new("src/cli/x.rs", "fn f() { rusqlite::Connection::open(p) }");
    assert_eq!(source.mentions(OPEN_DATABASE).len(), 1);
}

/// Closing any descriptor of the database or its -shm file drops all POSIX locks that SQLite holds in this process.
/// Another process could then write into an open transaction, so each use of these functions needs a review.
const FILE_ACCESS: &[&str] = &[
    "File::open",
    "File::create",
    "File::options",
    "OpenOptions::new",
    "fs::read",
    "fs::read_to_string",
    "fs::write",
    "fs::copy",
    "fs::hard_link",
    "fs::rename",
    "fs::remove_file",
    "fs::open",
];

/// The reviewed uses of [`FILE_ACCESS`], with the files that each one accesses.
const MAY_ACCESS_FILES: &[(&str, &str)] = &[
    ("src/cli/dev/token.rs", "the token and the configuration of the private nats-server"),
    ("src/cli/doctor", "file metadata and credentials"),
    ("src/cli/service", "units, drop-ins, the configuration file and the executable"),
    ("src/cli/shell.rs", "the manual pages that it writes"),
    ("src/config/text_file.rs", "the configuration file, and the secrets and certificates that it names"),
    ("src/control/server.rs", "the metadata of the database"),
    ("src/control/socket.rs", "the Unix socket, which is bound under a temporary name and then renamed"),
    ("src/daemon/privileges.rs", "secrets that only root can read, before privileges are dropped"),
    ("src/database/pool.rs", "the -wal file, to sync it; SQLite holds no locks on it"),
    ("src/http", "token files"),
    ("src/platform", "files in /proc, sockets, and copies of secrets"),
    ("src/telemetry", "the cgroup and /proc files of this process"),
];

#[test]
fn only_reviewed_modules_access_files() {
    let unreviewed =
        sources("src").into_iter().filter(|source| !source.is_in(MAY_ACCESS_FILES.iter().map(|row| row.0)));
    assert_none(unreviewed.flat_map(|source| source.mentions(FILE_ACCESS)));
    let text = "fn f() { let a = std::fs::read(p); OpenOptions::new().open(p); fs::read_dir(p) }";
    assert_eq!(Source::new("src/cli/x.rs", text).mentions(FILE_ACCESS).len(), 2);
}

const PLATFORM_MODULES: [&str; 3] = ["crates/store/src/platform", "lab/src/platform", "src/platform"];

/// Conditional compilation, and interfaces that only one of Linux and macOS has. `tools/cross-check` finds those that are
/// missing here.
const PLATFORM_SPECIFIC: &[&str] = &[
    "target_os",
    "target_vendor",
    "os::linux",
    "os::macos",
    "libc",
    "rustix::rand",
    "rustix::thread",
    "eventfd",
    "getgrouplist",
    "inotify",
    "memfd_create",
    "OFlags::PATH",
    "set_parent_process_death_signal",
    "socket_peercred",
    "SocketFlags",
    "statfs",
    "syncfs",
];

fn platform_specific_code(source: &Source) -> Vec<String> {
    let is_kernel_file = |text: &str| ["/proc", "/sys/"].iter().any(|dir| text.starts_with(dir));
    let files = source.strings.iter().filter(|(text, _)| is_kernel_file(text));
    files.map(|(text, line)| source.violation(*line, text)).chain(source.mentions(PLATFORM_SPECIFIC)).collect()
}

#[test]
fn only_platform_modules_are_platform_specific() {
    assert_none(all_sources().iter().filter(|source| !source.is_in(PLATFORM_MODULES)).flat_map(platform_specific_code));
    let text = r#"#[cfg(target_os = "linux")] fn f() { rustix::fs::statfs(format!("/proc/{pid}")); }"#;
    assert_eq!(platform_specific_code(&Source::new("src/cli/x.rs", text)).len(), 3);
}

#[test]
fn listed_paths_exist() {
    let paths = PURE.iter().chain(PURE_EXCEPTIONS).chain(MAY_ACCESS_FILES.iter().map(|(path, _)| path));
    assert_none(paths.filter(|path| !root().join(path).exists()).map(|path| format!("{path} does not exist")));
}

/// Finds async functions that take a `Transaction`, and so could hold it across an await.
#[derive(Default)]
struct AsyncTransactions {
    in_async_parameters: bool,
    lines: Vec<usize>,
}

impl Visit<'_> for AsyncTransactions {
    fn visit_signature(&mut self, signature: &syn::Signature) {
        self.in_async_parameters = signature.asyncness.is_some();
        signature.inputs.iter().for_each(|input| self.visit_fn_arg(input));
        self.in_async_parameters = false;
    }

    // A closure parameter such as `impl FnOnce(&Transaction)` runs synchronously.
    fn visit_parenthesized_generic_arguments(&mut self, _: &syn::ParenthesizedGenericArguments) {}

    fn visit_ident(&mut self, name: &syn::Ident) {
        if self.in_async_parameters && name == "Transaction" {
            self.lines.push(name.span().start().line);
        }
    }
}

fn async_transactions(source: &Source) -> Vec<String> {
    let mut visitor = AsyncTransactions::default();
    source.items().iter().for_each(|item| visitor.visit_item(item));
    visitor.lines.into_iter().map(|line| source.violation(line, "async fn takes a Transaction")).collect()
}

#[test]
fn a_transaction_never_spans_an_await() {
    let may_have_one = |source: &&Source| source.text.contains("async") && source.text.contains("Transaction");
    assert_none(all_sources().iter().filter(may_have_one).flat_map(async_transactions));
    let count = |text: &str| async_transactions(&Source::new("src/x.rs", text)).len();
    assert_eq!(count("async fn f(tx: &Transaction<'_>) {}"), 1);
    assert_eq!(count("async fn f(job: impl FnOnce(&Transaction<'_>) -> u8) {} fn g(tx: &Transaction) {}"), 0);
}

/// `run --webhook` turns NATS off without changing the configuration, so a command that asks only that can be wrong.
#[test]
fn commands_resolve_the_broker_in_one_place() {
    let is_command = |source: &Source| source.is_in(["src/cli"]) && !source.is_in(["src/cli/broker_use.rs"]);
    let reads = ["config.nats.enabled", "config().nats.enabled"];
    let asks_configuration = |source: &Source| reads.iter().any(|read| source.text.contains(read));
    let violators = sources("src").into_iter().filter(is_command).filter(asks_configuration);
    assert_none(violators.map(|source| format!("{}: use Context::uses_nats", source.path.display())));
}

/// Reports the string literals that match, except in the `allowed` files.
fn assert_no_sql(matches: impl Fn(&str) -> bool, allowed: &[&str], advice: &str) {
    let checked = library_sources().into_iter().filter(|source| !source.is_in(allowed.iter().copied()));
    assert_none(checked.flat_map(|source| {
        let found = source.strings.iter().filter(|(text, _)| matches(text));
        found.map(|(_, line)| source.violation(*line, advice)).collect::<Vec<_>>()
    }));
}

#[test]
fn status_of_an_event_changes_in_one_file() {
    let sets_status = |sql: &str| sql.contains("UPDATE outbox_events") && sql.contains("SET status");
    assert_no_sql(sets_status, &["crates/store/src/outbox/status.rs"], "add the transition to outbox/status.rs");
}

#[test]
fn keys_of_outboxd_meta_come_from_their_list() {
    // Text that is stored or printed as SQL, or is put together at compile time, has no parameters.
    const ALLOWED: &[&str] = &[
        "crates/capture/src/inline/triggers.rs",
        "crates/admin/src/maintenance/check.rs",
        "crates/store/src/outbox/commit_times.rs",
        "crates/store/src/schema/mod.rs",
        "crates/store/src/schema/portable/migration.rs",
    ];
    let spellings = ["key = '", "key GLOB '", "key IN ('", "(key, value) VALUES ('"];
    let spells_key = |sql: &str| sql.contains("outboxd_meta") && spellings.iter().any(|start| sql.contains(start));
    assert_no_sql(spells_key, ALLOWED, "add the key to schema/meta/mod.rs");
}
