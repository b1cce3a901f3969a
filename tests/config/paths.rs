//! Paths and connection strings, given to the real program so that each case has its own current directory.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

/// A directory with `etc/config.toml`, the current directory `work`, and the home directory `home`.
struct Site {
    root: PathBuf,
    _directory: tempfile::TempDir,
}

#[derive(Clone, Copy, Debug)]
enum Via {
    File,
    Environment,
    Argument,
}

const EVERY_WAY: [Via; 3] = [Via::File, Via::Environment, Via::Argument];

impl Site {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let site = Self { root: directory.path().canonicalize().unwrap(), _directory: directory };
        for name in ["etc", "work", "home"] {
            std::fs::create_dir(site.root.join(name)).unwrap();
        }
        site.write("etc/config.toml", "");
        site
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.root.join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    fn command(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_outboxd"));
        command.env_clear().env("HOME", self.root.join("home")).env("OUTBOXD_CONFIG", "../etc/config.toml");
        command.current_dir(self.root.join("work"));
        command
    }

    fn with_database(&self, via: Via, text: &str) -> Command {
        let mut command = self.command();
        self.write("etc/config.toml", "");
        match via {
            Via::File => drop(self.write("etc/config.toml", &format!("database.path = {}", toml::Value::from(text)))),
            Via::Environment => drop(command.env("OUTBOXD_DATABASE_PATH", text)),
            Via::Argument => drop(command.args(["--database", text])),
        }
        command
    }

    /// The directory that a relative path is resolved against.
    fn base(&self, via: Via) -> PathBuf {
        self.root.join(if matches!(via, Via::File) { "etc" } else { "work" })
    }

    fn files(&self) -> Vec<PathBuf> {
        let entries = ["etc", "work", "home"].into_iter().flat_map(|name| self.root.join(name).read_dir().unwrap());
        entries.map(|entry| entry.unwrap().path()).filter(|path| !path.ends_with("config.toml")).collect()
    }
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Returns the effective value of a path key, with a canonical directory, and the warnings.
fn shown(mut command: Command, key: &str) -> (PathBuf, String) {
    let output = command.args(["config", "show", "--json"]).output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", stderr(&output));
    let rows: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
    let value = &rows.iter().find(|row| row["key"] == key).unwrap()["value"];
    let path = Path::new(value.as_str().or(value[0]["secret_file"].as_str()).unwrap());
    (path.parent().unwrap().canonicalize().unwrap().join(path.file_name().unwrap()), stderr(&output))
}

#[test]
fn connection_strings_name_the_database() {
    let site = Site::new();
    for via in EVERY_WAY {
        let expected = site.base(via).join("my app.db");
        let absolute = expected.display();
        for text in [
            "my app.db\r",
            " 'my app.db' ",
            "\"my app.db\"",
            "my app.db?_journal_mode=WAL",
            "file:my%20app.db?mode=rwc",
            "FILE:./my app.db#fragment",
            "sqlite:my app.db",
            "sqlite: 'my app.db'",
            "sqlite3://my app.db?mode=rwc",
            "jdbc:sqlite:my app.db",
            "jdbc:sqlite:file:my%20app.db?cache=shared",
            "Data Source=my app.db",
            "Cache=Shared; DataSource = \"my app.db\";",
            &format!("file://{absolute}"),
            &format!("file://localhost{absolute}?mode=ro"),
            &format!("sqlite+aiosqlite:///{absolute}"),
        ] {
            let found = shown(site.with_database(via, text), "database.path");
            assert_eq!(found, (expected.clone(), String::new()), "{via:?} {text:?}");
        }
    }
}

#[test]
fn db_init_creates_the_named_database_and_no_other() {
    let site = Site::new();
    assert!(site.command().args(["db", "init", "file:app.db?mode=rwc"]).output().unwrap().status.success());
    let files = site.files();
    assert!(files.contains(&site.root.join("work/app.db")), "{files:?}");
    assert!(files.iter().all(|file| file.file_name().unwrap().to_str().unwrap().starts_with("app.db")), "{files:?}");
}

#[test]
fn what_names_no_local_file_is_refused_and_creates_nothing() {
    let site = Site::new();
    for via in EVERY_WAY {
        for (text, cause) in [
            (":memory:", "in-memory"),
            ("sqlite::memory:", "in-memory"),
            ("sqlite://", "in-memory"),
            ("file:app.db?cache=shared&mode=memory", "in-memory"),
            ("Data Source=app;Mode=Memory", "in-memory"),
            ("file://app.db", "host name"),
            ("postgres://bob:hunter2@db/shop", "postgres:// URL"),
            ("Server=db;Password=hunter2", "without a Data Source"),
            ("${DATA}/app.db", "unexpanded variable"),
            ("sqlite:///outboxd-test.db", "none of them exists"),
            ("\"\"", "the path of a file"),
        ] {
            let output = site.with_database(via, text).args(["db", "init"]).output().unwrap();
            let error = stderr(&output);
            assert_eq!(output.status.code(), Some(78), "{via:?} {text:?}: {error}");
            assert!(error.contains(cause) && !error.contains("hunter2"), "{via:?} {text:?}: {error}");
        }
    }
    assert_eq!(site.files(), Vec::<PathBuf>::new());
}

#[test]
fn three_slashes_mean_the_file_that_exists() {
    let site = Site::new();
    let database = site.write("work/app.db", "");
    for text in ["sqlite:///app.db", &format!("sqlite://{}", database.display())] {
        assert_eq!(shown(site.with_database(Via::Environment, text), "database.path").0, database, "{text}");
    }
}

#[test]
fn an_existing_file_keeps_its_name() {
    for via in EVERY_WAY {
        for name in ["file:app.db?mode=rwc", "app.db\r", ":memory:"] {
            let site = Site::new();
            let literal = site.base(via).join(name);
            std::fs::write(&literal, "").unwrap();
            assert_eq!(shown(site.with_database(via, name), "database.path"), (literal.clone(), String::new()));
            std::fs::write(site.base(via).join("app.db"), "").unwrap();
            let (path, warnings) = shown(site.with_database(via, name), "database.path");
            assert_eq!((path, warnings.contains("is used instead of")), (literal, name != ":memory:"), "{warnings}");
        }
    }
}

#[test]
fn a_tilde_is_the_home_directory_except_in_the_file() {
    let site = Site::new();
    for via in [Via::Environment, Via::Argument] {
        assert_eq!(shown(site.with_database(via, "~/app.db"), "database.path").0, site.root.join("home/app.db"));
    }
    let output = site.with_database(Via::File, "~/app.db").args(["db", "init"]).output().unwrap();
    assert!(stderr(&output).contains("write the full path"), "{}", stderr(&output));

    site.write("home/config.toml", "database.path = 'other.db'");
    let mut command = site.command();
    command.env("OUTBOXD_CONFIG", "\"~/config.toml\"\r");
    assert_eq!(shown(command, "database.path").0, site.root.join("home/other.db"));
}

#[test]
fn a_relative_path_in_the_environment_is_in_the_current_directory_unless_it_exists_beside_the_file() {
    use outboxd::config::keys::{KEYS, Kind};
    for key in KEYS {
        let value = match key.kind {
            Kind::Path { .. } => "x",
            Kind::Handlers => "[{ event_type = '*', apply = 'http', url = 'http://localhost', secret_file = 'x' }]",
            _ => continue,
        };
        let site = Site::new();
        let resolve = || {
            let mut command = site.command();
            command.env(key.variable(), value);
            shown(command, key.path)
        };
        assert_eq!(resolve().0, site.root.join("work/x"), "{}", key.path);
        let old = site.write("etc/x", "");
        assert_eq!(resolve().0, old, "{}", key.path);
        site.write("work/x", "");
        let (path, warnings) = resolve();
        assert_eq!(path, old, "{}", key.path);
        assert!(warnings.contains("write an absolute path"), "{warnings}");
    }
}
