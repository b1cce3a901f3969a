//! The service unit under a real systemd. Needs root, systemd and sqlite3.

use std::fs::File;
use std::io::Write;

use super::machine::{DATABASE, config};
use super::support::{await_eq, s};
use super::{fixture, unreachable_nats};

const DATABASE_DROP_IN: &str = include_str!("../../systemd/outboxd.service.d/database.conf.example");

#[test]
fn unit_passes_systemd_verify_and_security_checks() {
    let fixture = fixture(false);
    let unit = "/run/systemd/system/outboxd.service";
    let output = fixture.machine.try_run(&["systemd-analyze", "verify", "--man=no", unit]);
    let messages = [output.stdout, output.stderr].concat();
    assert_eq!(String::from_utf8_lossy(&messages), "", "systemd-analyze verify reported problems");
    let arguments = ["systemd-analyze", "security", "--offline=true", "--no-pager", "--threshold=15", unit];
    fixture.machine.run(&arguments);
}

#[test]
fn service_is_ready_without_nats_and_reports_why_it_waits() {
    let fixture = fixture(false);
    let machine = fixture.init();
    machine.run(&["systemctl", "start", "outboxd.service"]);
    assert_eq!(machine.property("ActiveState"), "active");
    // A core dump would contain secrets, and the memory limit leaves room for the application.
    assert_eq!(machine.property("LimitCORE"), "0");
    assert_ne!(machine.property("MemoryMax"), "infinity");
    machine.await_property("StatusText", |text| text.contains("waiting for NATS"));
    machine.run(&["systemctl", "stop", "outboxd.service"]);
    assert_eq!(machine.property("Result"), "success");
    assert_eq!(machine.property("ExecMainStatus"), "0");
}

#[test]
fn service_publishes_from_its_sandbox_and_restarts_after_a_kill() {
    let fixture = fixture(true);
    let machine = fixture.init();
    machine.run(&["systemctl", "start", "outboxd.service"]);
    machine.commit(DATABASE, 0, 20);
    machine.await_published(DATABASE, 20);
    let before = machine.property("MainPID");
    machine.run(&["kill", "-9", &before]);
    machine.await_property("MainPID", |pid| pid != before && pid != "0");
    machine.await_property("ActiveState", |state| state == "active");
    machine.commit(DATABASE, 20, 20);
    machine.await_published(DATABASE, 40);
    assert!(machine.journal().contains("outboxd started version="), "the journal lacks the log line or its fields");
}

#[test]
fn rejected_reload_fails_the_job_and_keeps_the_service_running() {
    let fixture = fixture(true);
    let machine = fixture.init();
    machine.run(&["systemctl", "start", "outboxd.service"]);
    let pid = machine.property("MainPID");

    machine.configure(&format!("{}[relay]\nbatch = 64\n", config(&fixture.url)));
    machine.run(&["systemctl", "reload", "outboxd.service"]);
    machine.await_property("ActiveState", |state| state == "active");

    machine.configure(&format!("{}[relay]\nbatchh = 64\n", config(&fixture.url)));
    let output = machine.try_run(&["systemctl", "reload", "outboxd.service"]);
    assert!(!output.status.success(), "a rejected reload fails its job");
    machine.await_property("ActiveState", |state| state == "active");
    machine.await_property("StatusText", |text| text.contains("last reload was rejected"));
    assert_eq!(machine.property("MainPID"), pid, "the daemon was restarted");
    machine.commit(DATABASE, 0, 5);
    machine.await_published(DATABASE, 5);
}

#[test]
fn unreadable_config_on_reload_is_reported_in_job_status_and_journal() {
    let fixture = fixture(true);
    let machine = fixture.init();
    machine.run(&["systemctl", "start", "outboxd.service"]);
    let pid = machine.property("MainPID");
    for (break_config, fix, reason) in [
        ("chmod 0000 /etc/outboxd/config.toml", "chmod 0640 /etc/outboxd/config.toml", "Permission denied"),
        (
            "mv /etc/outboxd/config.toml /etc/outboxd/away",
            "mv /etc/outboxd/away /etc/outboxd/config.toml",
            "no file found",
        ),
    ] {
        machine.run(&["sh", "-c", break_config]);
        let output = machine.try_run(&["systemctl", "reload", "outboxd.service"]);
        assert!(!output.status.success(), "{reason}: the reload job should fail");
        machine.await_property("StatusText", |text| text.contains("rejected"));
        assert!(machine.journal().contains(reason), "{}", machine.journal());
        machine.run(&["sh", "-c", fix]);
        machine.run(&["systemctl", "reload", "outboxd.service"]);
        machine.await_property("StatusText", |text| !text.contains("rejected"));
    }
    assert_eq!((machine.property("MainPID"), machine.property("ActiveState")), (pid, "active".into()));
}

#[test]
fn stop_with_a_backlog_succeeds_and_keeps_all_events() {
    let fixture = fixture(true);
    let machine = fixture.init();
    machine.configure(&config(&unreachable_nats()));
    machine.run(&["systemctl", "start", "outboxd.service"]);
    machine.commit(DATABASE, 0, 500);
    machine.await_property("StatusText", |text| text.contains("waiting for NATS"));
    machine.run(&["systemctl", "stop", "outboxd.service"]);
    let exit = ["Result", "ExecMainStatus"].map(|name| machine.property(name));
    assert_eq!(exit, ["success", "0"], "{}", machine.journal());
    let query = "SELECT count(*) FROM outbox_events WHERE status = 'pending' AND attempt_count = 0";
    assert_eq!(machine.run(&["sqlite3", "-readonly", DATABASE, query]).trim(), "500");
    machine.configure(&config(&fixture.url));
    machine.run(&["systemctl", "start", "outboxd.service"]);
    machine.await_published(DATABASE, 500);
}

#[test]
fn slow_start_extends_the_start_timeout() {
    let fixture = fixture(false);
    let machine = fixture.init();
    // Converting the database to WAL mode has to wait for the process that holds the lock.
    machine.run(&["sqlite3", DATABASE, "PRAGMA journal_mode = DELETE"]);
    let long_timeout = format!("path = \"{DATABASE}\"\nbusy_timeout = \"50s\"");
    machine.configure(&config(&fixture.url).replace(&format!("path = \"{DATABASE}\""), &long_timeout));
    machine.write("run/systemd/system/outboxd.service.d/limit.conf", "[Service]\nTimeoutStartSec=3\n");
    machine.run(&["systemctl", "daemon-reload"]);
    // `await_locked` takes the lock for a moment, so the holder needs a busy timeout.
    let holder = format!("(echo 'BEGIN EXCLUSIVE;'; sleep 8) | sqlite3 -cmd '.timeout 10000' {DATABASE}");
    machine.run(&["systemd-run", "--unit=holder", "sh", "-c", &holder]);
    machine.await_locked(DATABASE);
    machine.run(&["systemctl", "start", "outboxd.service"]);
    assert_eq!(machine.property("NRestarts"), "0", "{}", machine.journal());
    assert!(machine.journal().contains("is now in WAL mode"), "{}", machine.journal());
}

#[test]
fn invalid_config_fails_the_start_without_a_restart() {
    let fixture = fixture(false);
    let machine = fixture.init();
    machine.configure("[relay]\nbatchh = 3\n");
    let output = machine.try_run(&["systemctl", "start", "outboxd.service"]);
    assert!(!output.status.success());
    machine.await_property("ActiveState", |state| state == "failed");
    assert_eq!(machine.property("ExecMainStatus"), "78");
    assert_eq!(machine.property("NRestarts"), "0");
    assert!(machine.journal().contains("batchh"), "{}", machine.journal());
}

#[test]
fn service_restarts_until_the_database_exists() {
    let fixture = fixture(true);
    let machine = &fixture.machine;
    machine.try_run(&["systemctl", "start", "outboxd.service"]);
    machine.await_property("NRestarts", |n| n != "0");
    // The status is 69 only between two starts, and 0 while one is in progress.
    machine.await_property("ExecMainStatus", |status| status == "69");
    fixture.init();
    machine.await_property("ActiveState", |state| state == "active");
    machine.commit(DATABASE, 0, 1);
    machine.await_published(DATABASE, 1);
}

#[test]
fn watchdog_restarts_a_hung_daemon() {
    let fixture = fixture(true);
    let machine = fixture.init();
    machine.write("run/systemd/system/outboxd.service.d/watchdog.conf", "[Service]\nWatchdogSec=2\n");
    machine.run(&["systemctl", "daemon-reload"]);
    machine.run(&["systemctl", "start", "outboxd.service"]);
    let pid = machine.property("MainPID");
    machine.run(&["kill", "-STOP", &pid]);
    machine.await_property("MainPID", |now| now != pid && now != "0");
    machine.await_property("ActiveState", |state| state == "active");
    assert_ne!(machine.property("NRestarts"), "0");
    machine.commit(DATABASE, 0, 3);
    machine.await_published(DATABASE, 3);
}

#[test]
fn drop_in_runs_the_service_as_the_owner_of_the_database() {
    assert_drop_in_gives_access(DATABASE_DROP_IN, "shop");
}

#[test]
fn drop_in_gives_access_to_another_users_database() {
    let as_owner = "User=shop\nGroup=shop\nSupplementaryGroups=outboxd\n";
    let through_group = DATABASE_DROP_IN.replace(as_owner, "").replace("#SupplementaryGroups", "SupplementaryGroups");
    assert_drop_in_gives_access(&through_group, "outboxd");
}

fn assert_drop_in_gives_access(drop_in: &str, user: &str) {
    let fixture = fixture(true);
    let machine = &fixture.machine;
    machine.run(&["useradd", "--system", "--user-group", "shop"]);
    machine.run(&["install", "-d", "-o", "shop", "-g", "shop", "-m", "2770", "/srv/shop/data"]);
    let database = "/srv/shop/data/app.db";
    machine.configure(&config(&fixture.url).replace(DATABASE, database));
    machine.run(&["outboxd", "db", "init"]);
    machine.run(&["sh", "-c", "chown shop:shop /srv/shop/data/* && chmod 0660 /srv/shop/data/*"]);
    machine.write("run/systemd/system/outboxd.service.d/database.conf", drop_in);
    machine.run(&["systemctl", "daemon-reload"]);
    assert_eq!(machine.property("User"), user);
    machine.run(&["systemctl", "start", "outboxd.service"]);
    machine.commit(database, 0, 3);
    machine.await_published(database, 3);
    // The owner of the database may control the daemon, but other users may not.
    machine.run(&["usermod", "-aG", "outboxd", "shop"]);
    machine.run(&["runuser", "-u", "shop", "--", "outboxd", "pause"]);
    machine.run(&["outboxd", "resume"]);
    machine.run(&["useradd", "--system", "--groups", "shop,outboxd", "stranger"]);
    let output = machine.try_run(&["runuser", "-u", "stranger", "--", "outboxd", "pause"]);
    assert_eq!(output.status.code(), Some(69), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn drop_in_captures_a_file_that_the_application_creates_and_resets() {
    let fixture = fixture(true);
    let machine = &fixture.machine;
    machine.run(&["useradd", "--system", "--user-group", "shop"]);
    machine.run(&["install", "-d", "-o", "shop", "-g", "shop", "-m", "0700", "/srv/shop/data"]);
    let packaged = include_str!("../../packaging/config.toml");
    let capture = packaged.split("\n\n").find_map(|part| part.split_once("#[capture]")).expect("a [capture] table").1;
    machine.configure(&format!("{}[capture]{}\n", config(&fixture.url), capture.replace('#', "")));
    let example = include_str!("../../systemd/outboxd.service.d/capture.conf.example");
    machine.write("run/systemd/system/outboxd.service.d/capture.conf", example);
    machine.run(&["systemctl", "daemon-reload"]);
    machine.run(&["systemctl", "start", "outboxd.service"]);
    let create = |id: u32| {
        let script = format!(
            "cd /srv/shop/data && sqlite3 new.db 'CREATE TABLE orders (id INTEGER PRIMARY KEY); \
             INSERT INTO orders VALUES ({id})' && rm -f app.db* && mv new.db app.db"
        );
        machine.run(&["runuser", "-u", "shop", "--", "sh", "-c", &script]);
    };
    create(1);
    machine.await_published(DATABASE, 1);
    // One order is gone and another is new.
    create(2);
    machine.await_published(DATABASE, 3);
    let report = String::from_utf8(machine.try_run(&["outboxd", "doctor"]).stdout).expect("text");
    assert!(report.contains(", 0 fail"), "{report}");
    assert_eq!(machine.property("NRestarts"), "0");
}

#[test]
fn read_only_drop_in_needs_only_the_groups_read_permission() {
    const APPLICATION: &str = "/srv/shop/data/app.db";
    let fixture = fixture(true);
    let machine = &fixture.machine;
    let execute = |sql: &str| machine.run(&["runuser", "-u", "shop", "--", "sqlite3", APPLICATION, sql]);
    let files = || machine.run(&["sh", "-c", "cd /srv/shop/data && stat --format '%n %U %a' *"]);
    let assert_healthy_with_files = |expected: &str| {
        let report = String::from_utf8(machine.try_run(&["outboxd", "doctor"]).stdout).expect("text");
        assert!(report.contains(", 0 fail"), "{report}");
        assert_eq!(files(), expected);
    };
    machine.run(&["useradd", "--system", "--user-group", "shop"]);
    machine.run(&["install", "-d", "-o", "shop", "-g", "shop", "-m", "0750", "/srv/shop/data"]);
    execute("PRAGMA journal_mode = WAL; CREATE TABLE orders (id INTEGER PRIMARY KEY); INSERT INTO orders VALUES (1)");
    machine.run(&["chmod", "0640", APPLICATION]);

    let example = include_str!("../../systemd/outboxd.service.d/read-only.conf.example");
    let capture = example.lines().filter_map(|line| line.strip_prefix("#   ")).collect::<Vec<_>>().join("\n");
    // The event of the backfill shows that the table has been read for the first time.
    machine.configure(&format!("{}{capture}\nbackfill = true\n", config(&fixture.url)));
    machine.write("run/systemd/system/outboxd.service.d/read-only.conf", example);
    machine.run(&["systemctl", "daemon-reload"]);
    machine.run(&["systemctl", "start", "outboxd.service"]);
    assert_eq!(machine.run(&["ps", "-o", "user=", "-p", &machine.property("MainPID")]).trim(), "outboxd");
    machine.await_published(DATABASE, 1);

    // Without a connection there are no -wal and -shm files, and the service cannot create them.
    let closed = "app.db shop 640\n";
    execute("INSERT INTO orders VALUES (2)");
    machine.await_published(DATABASE, 2);
    assert_healthy_with_files(closed);

    // The commits of a live connection are only in the WAL. The shell ends when the pipe is closed.
    machine.run(&["mkfifo", "--mode=0644", "/run/statements"]);
    let mut statements = File::options().read(true).write(true).open(machine.path("run/statements")).expect("the pipe");
    machine.run(&["systemd-run", "--uid=shop", "sh", "-c", &format!("sqlite3 {APPLICATION} < /run/statements")]);
    for id in [3, 4] {
        writeln!(statements, "INSERT INTO orders VALUES ({id});").expect("the pipe");
        machine.await_published(DATABASE, id);
    }
    assert_healthy_with_files("app.db shop 640\napp.db-shm shop 640\napp.db-wal shop 640\n");

    // The last connection deletes the WAL only if no other process holds a lock.
    drop(statements);
    await_eq("the WAL to be deleted", "app.db\n", s(60), || machine.run(&["ls", "/srv/shop/data"]));
    // The shell may not have released its own lock yet.
    execute("PRAGMA busy_timeout = 30000; DELETE FROM orders WHERE id = 1");
    machine.await_published(DATABASE, 5);
    assert_eq!(files(), closed);
    assert_eq!(machine.property("NRestarts"), "0");
}

#[test]
fn drop_in_serves_tenants_and_a_damaged_file_does_not_stop_the_service() {
    let fixture = fixture(true);
    let machine = &fixture.machine;
    machine.run(&["useradd", "--system", "--user-group", "shop"]);
    machine.run(&["install", "-d", "-o", "shop", "-g", "shop", "/srv/shop/tenants"]);
    machine.run(&["outboxd", "db", "init", "--database", "/srv/shop/template.db"]);
    let pattern = config(&fixture.url).replace(DATABASE, "/srv/shop/tenants/{tenant}.db");
    machine.configure(&pattern.replace("source = \"machine\"\n", ""));
    let example = include_str!("../../systemd/outboxd.service.d/tenants.conf.example");
    machine.write("run/systemd/system/outboxd.service.d/tenants.conf", example);
    machine.run(&["systemctl", "daemon-reload"]);
    machine.run(&["systemctl", "start", "outboxd.service"]);
    // The limits that the unit's comment promises for 256 open files.
    for (limit, per_file) in [("LimitNOFILESoft", 32), ("TasksMax", 8)] {
        assert!(machine.property(limit).parse::<u32>().expect("a number") >= 256 * per_file + 1_024, "{limit}");
    }
    let database = "/srv/shop/tenants/acme.db";
    for (from, to) in [("/etc/passwd", "/srv/shop/tenants/damaged.db"), ("/srv/shop/template.db", database)] {
        machine.run(&["install", "-o", "shop", "-g", "shop", "-m", "0644", from, to]);
    }
    machine.commit(database, 0, 3);
    machine.await_published(database, 3);
    machine.await_property("StatusText", |text| text.contains("2 tenants, 1 not served (damaged)"));
    machine.run(&["systemctl", "reload", "outboxd.service"]);
    assert_eq!(machine.property("NRestarts"), "0");
}

#[test]
fn wrong_read_write_paths_fails_the_start_and_is_named_in_the_journal() {
    let capture = "[capture]\ndatabase = '/srv/shop/tenants/app'\ntables = ['*']";
    for (path, more) in [("/srv/shop/tenants/acme.db", ""), ("/srv/shop/tenants/{tenant}.db", ""), (DATABASE, capture)]
    {
        let fixture = fixture(false);
        let machine = &fixture.machine;
        machine.run(&["useradd", "--system", "--user-group", "shop"]);
        machine.run(&["install", "-d", "-o", "shop", "-g", "shop", "/srv/shop/data", "/srv/shop/tenants"]);
        machine.run(&["outboxd", "db", "init", "--database", "/srv/shop/tenants/acme.db"]);
        machine.run(&["sqlite3", "/srv/shop/tenants/app", "CREATE TABLE orders (id INTEGER PRIMARY KEY)"]);
        machine.run(&["chown", "-R", "shop:shop", "/srv/shop/tenants"]);
        machine.configure(&(config(&fixture.url).replace(DATABASE, path).replace("source = \"machine\"\n", "") + more));
        // The drop-in makes only /srv/shop/data writable.
        machine.write("run/systemd/system/outboxd.service.d/database.conf", DATABASE_DROP_IN);
        machine.run(&["systemctl", "daemon-reload"]);
        let output = machine.try_run(&["systemctl", "start", "outboxd.service"]);
        assert!(!output.status.success(), "{path}: {}", machine.journal());
        await_eq("the setting in the journal", true, s(60), || machine.journal().contains("`ReadWritePaths=`"));
        assert!(!machine.journal().contains("outboxd started"), "{path}: {}", machine.journal());
    }
}

#[test]
fn secrets_are_read_from_systemd_credentials() {
    let fixture = fixture(true);
    let machine = fixture.init();
    machine.write("etc/outboxd/token", "s3cr3t\n");
    let with_token = "token_file = \"/run/credentials/outboxd.service/token\"\n[http]";
    machine.configure(&config(&fixture.url).replace("[http]", with_token));
    machine.write(
        "run/systemd/system/outboxd.service.d/secret.conf",
        "[Service]\nLoadCredential=token:/etc/outboxd/token\n",
    );
    machine.run(&["systemctl", "daemon-reload"]);
    machine.run(&["systemctl", "start", "outboxd.service"]);
    machine.commit(DATABASE, 0, 1);
    machine.await_published(DATABASE, 1);
    assert!(!machine.journal().contains("s3cr3t"));
}

#[test]
fn template_instances_serve_separate_databases() {
    let fixture = fixture(true);
    let machine = fixture.init();
    let systemd = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("systemd");
    machine.copy_file("run/systemd/system/outboxd@.service", &systemd.join("outboxd.service"));
    let drop_in = "outboxd@.service.d/instance.conf";
    machine.copy_file(&format!("run/systemd/system/{drop_in}"), &systemd.join(drop_in));
    machine.run(&["systemctl", "daemon-reload"]);
    let databases = ["shop", "plant"].map(|name| {
        let file = format!("/etc/outboxd/{name}.toml");
        let database = format!("/var/lib/outboxd/{name}.db");
        machine.write(&file, &config(&fixture.url).replace(DATABASE, &database).replace("machine", name));
        machine.run(&["runuser", "-u", "outboxd", "--", "outboxd", "--config", &file, "db", "init"]);
        machine.run(&["systemctl", "start", &format!("outboxd@{name}.service")]);
        database
    });
    machine.run(&["systemctl", "start", "outboxd.service"]);
    machine.run(&["systemctl", "stop", "outboxd@plant.service"]);
    machine.run(&["test", "-d", "/run/outboxd"]);
    for database in [databases[0].as_str(), DATABASE] {
        machine.commit(database, 0, 3);
        machine.await_published(database, 3);
    }
    machine.run(&["systemctl", "start", "outboxd@plant.service"]);
    machine.commit(&databases[1], 0, 3);
    machine.await_published(&databases[1], 3);
}
