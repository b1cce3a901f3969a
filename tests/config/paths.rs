//! Paths and connection strings. The tests run the binary, so that each case has its own current directory.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

/// A directory with `etc/config.toml`, the current directory `work`, and the home directory `home`.
struct Fixture {
    root: PathBuf,
    _directory: tempfile::TempDir,
}

#[derive(Clone, Copy, Debug)]
enum Via {
    File,
    Environment,
    Argument,
}

const ALL_ORIGINS: [Via; 3] = [Via::File, Via::Environment, Via::Argument];

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let fixture = Self { root: directory.path().canonicalize().unwrap(), _directory: directory };
        for name in ["etc", "work", "home"] {
            std::fs::create_dir(fixture.root.join(name)).unwrap();
        }
        fixture.write("etc/config.toml", "");
        fixture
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
fn effective_path(mut command: Command, key: &str) -> (PathBuf, String) {
    let output = command.args(["config", "show", "--json"]).output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", stderr(&output));
    let rows: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
    let value = &rows.iter().find(|row| row["key"] == key).unwrap()["value"];
    let path = Path::new(value.as_str().or(value[0]["secret_file"].as_str()).unwrap());
    (path.parent().unwrap().canonicalize().unwrap().join(path.file_name().unwrap()), stderr(&output))
}

#[test]
fn connection_strings_name_the_database() {
    let fixture = Fixture::new();
    for via in ALL_ORIGINS {
        let expected = fixture.base(via).join("my app.db");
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
            let found = effective_path(fixture.with_database(via, text), "database.path");
            assert_eq!(found, (expected.clone(), String::new()), "{via:?} {text:?}");
        }
    }
}

#[test]
fn db_init_creates_the_named_database_and_no_other() {
    let fixture = Fixture::new();
    assert!(fixture.command().args(["db", "init", "file:app.db?mode=rwc"]).output().unwrap().status.success());
    let files = fixture.files();
    assert!(files.contains(&fixture.root.join("work/app.db")), "{files:?}");
    assert!(files.iter().all(|file| file.file_name().unwrap().to_str().unwrap().starts_with("app.db")), "{files:?}");
}

#[test]
fn non_file_database_is_rejected_and_creates_nothing() {
    let fixture = Fixture::new();
    for via in ALL_ORIGINS {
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
            let output = fixture.with_database(via, text).args(["db", "init"]).output().unwrap();
            let error = stderr(&output);
            assert_eq!(output.status.code(), Some(78), "{via:?} {text:?}: {error}");
            assert!(error.contains(cause) && !error.contains("hunter2"), "{via:?} {text:?}: {error}");
        }
    }
    assert_eq!(fixture.files(), Vec::<PathBuf>::new());
}

#[test]
fn three_slashes_mean_the_file_that_exists() {
    let fixture = Fixture::new();
    let database = fixture.write("work/app.db", "");
    for text in ["sqlite:///app.db", &format!("sqlite://{}", database.display())] {
        assert_eq!(
            effective_path(fixture.with_database(Via::Environment, text), "database.path").0,
            database,
            "{text}"
        );
    }
}

#[test]
fn existing_file_with_the_literal_name_is_preferred() {
    for via in ALL_ORIGINS {
        for name in ["file:app.db?mode=rwc", "app.db\r", ":memory:"] {
            let fixture = Fixture::new();
            let literal = fixture.base(via).join(name);
            std::fs::write(&literal, "").unwrap();
            assert_eq!(
                effective_path(fixture.with_database(via, name), "database.path"),
                (literal.clone(), String::new())
            );
            std::fs::write(fixture.base(via).join("app.db"), "").unwrap();
            let (path, warnings) = effective_path(fixture.with_database(via, name), "database.path");
            assert_eq!((path, warnings.contains("is used instead of")), (literal, name != ":memory:"), "{warnings}");
        }
    }
}

#[test]
fn tilde_is_the_home_directory_except_in_the_file() {
    let fixture = Fixture::new();
    for via in [Via::Environment, Via::Argument] {
        assert_eq!(
            effective_path(fixture.with_database(via, "~/app.db"), "database.path").0,
            fixture.root.join("home/app.db")
        );
    }
    let output = fixture.with_database(Via::File, "~/app.db").args(["db", "init"]).output().unwrap();
    assert!(stderr(&output).contains("write the full path"), "{}", stderr(&output));

    fixture.write("home/config.toml", "database.path = 'other.db'");
    let mut command = fixture.command();
    command.env("OUTBOXD_CONFIG", "\"~/config.toml\"\r");
    assert_eq!(effective_path(command, "database.path").0, fixture.root.join("home/other.db"));
}

#[test]
fn relative_path_in_the_environment_prefers_a_file_next_to_the_configuration() {
    use outboxd::config::keys::{KEYS, ValueKind};
    for key in KEYS.iter().filter(|key| super::is_in_defaults(key)) {
        let value = match key.kind {
            ValueKind::Path { .. } => "x",
            ValueKind::Handlers => {
                "[{ event_type = '*', apply = 'http', url = 'http://localhost', secret_file = 'x' }]"
            }
            _ => continue,
        };
        let fixture = Fixture::new();
        let resolve = || {
            let mut command = fixture.command();
            command.env(key.env_var(), value);
            effective_path(command, key.path)
        };
        assert_eq!(resolve().0, fixture.root.join("work/x"), "{}", key.path);
        let old = fixture.write("etc/x", "");
        assert_eq!(resolve().0, old, "{}", key.path);
        fixture.write("work/x", "");
        let (path, warnings) = resolve();
        assert_eq!(path, old, "{}", key.path);
        assert!(warnings.contains("write an absolute path"), "{warnings}");
    }
}

#[test]
fn device_as_the_configuration_leaves_the_database_in_the_current_directory() {
    let fixture = Fixture::new();
    for device in ["/dev/null", "/dev/stdin", "/dev/fd/0"] {
        let mut command = fixture.command();
        command.args(["--config", device]);
        assert_eq!(effective_path(command, "database.path").0, fixture.root.join("work/outboxd.db"), "{device}");
    }
}
