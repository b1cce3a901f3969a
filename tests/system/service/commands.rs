//! Commands see the variables, flags and credentials of their service. An administrator runs them with real sudo.

use super::{BLOG, EMIT, Host, SHOP};
use crate::support::doctor::DoctorReport;
use crate::support::{assert_contains, await_containing, await_eq, s};

const LIVE: &str = "/srv/shop/data/live.db";
const DROP_IN: &str = "etc/systemd/system/outboxd.service.d/own.conf";

impl Host {
    /// Boots a machine on which the shop's service runs.
    fn with_shop_service() -> Self {
        let host = Self::boot_with_sudo();
        host.admin(&format!("sudo outboxd db init {SHOP}; sudo outboxd service install --database {SHOP}"));
        host
    }

    fn restart_with(&self, settings: &str) {
        self.machine.write(DROP_IN, &format!("[Service]\n{settings}\n"));
        self.sh("systemctl daemon-reload; systemctl restart outboxd");
    }

    /// Returns the name in the table `marker` of a new backup.
    #[track_caller]
    fn backed_up_marker(&self, options: &str) -> String {
        self.admin(&format!("sudo rm -f /var/backups/b.db; sudo outboxd db backup /var/backups/b.db {options}"));
        self.sh("sqlite3 /var/backups/b.db 'SELECT name FROM marker'").trim().to_owned()
    }

    fn doctor(&self, options: &str) -> DoctorReport {
        DoctorReport::from_output(&self.run_as_admin(&format!("sudo outboxd doctor --json {options}")))
    }

    fn create_marked_databases(&self) {
        self.sh(&format!("runuser -u shop -- outboxd db init {LIVE}"));
        self.sql("shop", SHOP, "CREATE TABLE marker AS SELECT 'old' AS name");
        self.sql("shop", LIVE, "CREATE TABLE marker AS SELECT 'live' AS name");
    }
}

#[test]
fn each_way_to_set_the_database_in_a_unit_reaches_the_commands() {
    let host = Host::with_shop_service();
    host.create_marked_databases();
    host.machine.write("etc/default/outboxd", &format!("# The shop\r\nOUTBOXD_DATABASE_PATH = '{LIVE}'\r\n"));
    host.machine.write("srv/other.toml", &format!("database.path = '{LIVE}'"));
    for settings in [
        &format!("Environment=\"OUTBOXD_DATABASE_PATH={LIVE}\""),
        "Environment=OUTBOXD_DATABASE_PATH=/none.db\nEnvironmentFile=-/etc/default/%p*",
        "WorkingDirectory=/srv/shop/data\nEnvironment=OUTBOXD_FILE=live.db\nExecStart=\n\
         ExecStart=outboxd run --config %E/outboxd/config.toml \\\n --database ${OUTBOXD_FILE}",
        "Environment=OUTBOXD_CONFIG=/srv/other.toml",
        "ExecStart=\nExecStart=outboxd --config /srv/other.toml run",
    ] {
        host.restart_with(settings);
        assert!(host.admin("sudo outboxd config check").ends_with(": ok\n"), "{settings}");
        // The second reload runs inside the unit.
        host.admin("sudo outboxd reload; sudo systemctl reload outboxd");
        assert_eq!(host.backed_up_marker(""), "live", "{settings}");
        assert_eq!(host.backed_up_marker(&format!("--database {SHOP}")), "old", "{settings}");
        host.sh("systemctl stop outboxd");
        assert_eq!(host.backed_up_marker(""), "live", "stopped: {settings}");
    }

    host.restart_with(&format!("Environment=OUTBOXD_DATABASE_PATH={LIVE} OUTBOXD_RELAY_BATCH=7"));
    assert_contains(
        &host.admin("sudo outboxd config show"),
        &["7  # environment variable OUTBOXD_RELAY_BATCH of outboxd.service"],
    );
    assert_contains(&host.admin("sudo OUTBOXD_RELAY_BATCH=9 outboxd config show"), &["batch = 9"]);
    assert_contains(&host.admin(&format!("sudo outboxd config show --database {SHOP}")), &["batch = 512"]);
    assert_contains(&host.admin("sudo outboxd service install"), &[&format!("serves {LIVE}")]);
    assert_contains(&host.admin("sudo outboxd pause; sudo outboxd status"), &["paused", LIVE]);
    // A trial takes nothing from the unit.
    host.sh("systemd-run --unit trial --property Type=notify outboxd run");
    assert_contains(
        &host.admin_exits(1, &format!("sudo outboxd db uninstall --yes --database {SHOP}")),
        &["stop the daemon"],
    );
}

#[test]
fn change_is_refused_if_the_running_service_has_another_database() {
    let host = Host::with_shop_service();
    host.create_marked_databases();
    host.restart_with("ExecStart=\nExecStart=sh -c 'exec outboxd run'");
    assert_eq!(host.backed_up_marker(""), "old", "a script that changes nothing is no obstacle");
    host.sh("echo '[admin]\nsocket = \"/run/outboxd/next.sock\"' >> /etc/outboxd/config.toml");
    assert_eq!(host.backed_up_marker(""), "old", "nor is a socket that awaits a restart");

    host.sh("sed -i '/^.admin/,$d' /etc/outboxd/config.toml");
    host.restart_with(&format!("ExecStart=\nExecStart=sh -c 'OUTBOXD_DATABASE_PATH={LIVE} exec outboxd run'"));
    let reasons = ["outboxd.service is running, but does not serve", "--database"];
    assert_contains(&host.admin_exits(78, "sudo outboxd pause"), &reasons);
    assert_contains(&host.admin("sudo outboxd events list"), &reasons);
    assert_eq!(host.backed_up_marker(&format!("--database {LIVE}")), "live");
}

#[test]
fn table_is_rebuilt_with_a_credential_or_the_dry_run_fails() {
    let host = Host::with_shop_service();
    host.start_nats_with("--user shop --pass sesame");
    host.sh("umask 077; echo sesame > /etc/outboxd/password");
    let nats = "nats = { user = 'shop', password_file = '/run/credentials/outboxd.service/password' }";
    let handler = "event_type = '*'\napply = 'sql'\nsql = 'INSERT INTO orders VALUES (:aggregate_id)'";
    let inbox = format!("[inbox]\nenabled = true\nown_events = 'apply'\n[[inbox.handler]]\n{handler}");
    host.machine.write("etc/outboxd/config.toml", &format!("database.path = '{SHOP}'\n{nats}\n{inbox}"));
    host.restart_with("LoadCredential=password:/etc/outboxd/password");
    let orders = || host.sql("shop", SHOP, "SELECT id FROM orders");
    host.sql("shop", SHOP, EMIT);
    await_eq("the event to be applied", "7\n", s(60), orders);

    let replay = "sudo outboxd inbox replay --all --again";
    host.admin(&format!("{replay} --dry-run; sudo systemctl stop outboxd"));
    host.sql("shop", SHOP, "DELETE FROM orders");
    host.admin(replay);
    assert_contains(&host.doctor("").assert_finding("daemon", "warn", "no daemon", ""), &["`systemctl start outboxd`"]);
    host.doctor("").assert_finding("configuration", "ok", "", "");
    host.sh("cp /etc/outboxd/config.toml /root/other.toml");
    host.doctor("--config /root/other.toml").assert_finding("configuration", "warn", "cannot read", "");
    assert!(!host.admin("sudo outboxd service install").contains("warning"));
    await_eq("the table to be rebuilt", "7\n", s(60), orders);

    host.restart_with("SetCredential=password:sesame");
    host.admin("sudo outboxd verify");
    assert_contains(&host.admin_exits(78, &format!("{replay} --dry-run")), &["OUTBOXD_NATS_PASSWORD_FILE"]);
    let with_copy = replay.replace("sudo", "sudo OUTBOXD_NATS_PASSWORD_FILE=/etc/outboxd/password");
    host.admin(&format!("{with_copy} --dry-run; sudo systemctl stop outboxd"));
    assert_contains(&host.admin_exits(78, replay), &["OUTBOXD_NATS_PASSWORD_FILE"]);
    host.admin(&with_copy);
}

#[test]
fn root_opens_nothing_on_the_word_of_the_applications_user() {
    let host = Host::with_shop_service();
    host.start_nats_with("--user shop --pass sesame");
    host.sh(&format!("umask 077; echo sesame > /root/password; outboxd --config /dev/null db init {BLOG}"));
    host.sh("install -o shop -m 0400 /root/password /srv/shop/data/password");
    let set = |variable: &str| {
        let script = format!("printf 'OUTBOXD_NATS_USER=shop\\n{variable}\\n' > /home/shop/.env");
        host.machine.run(&["runuser", "-u", "shop", "--", "sh", "-c", &script]);
    };
    set("OUTBOXD_NATS_PASSWORD_FILE=/srv/shop/data/password");
    host.restart_with("EnvironmentFile=/home/shop/.env");
    host.assert_delivers("shop", SHOP);
    host.admin("sudo outboxd verify");

    // The server would accept the password, so success would mean that it was sent.
    host.sh("runuser -u shop -- ln -s /root/password /home/shop/link");
    for file in ["/root/password", "/home/shop/link"] {
        set(&format!("OUTBOXD_NATS_PASSWORD_FILE={file}"));
        assert_contains(&host.admin_exits(69, "sudo outboxd verify"), &["unreadable for the service"]);
    }
    host.admin("sudo OUTBOXD_NATS_PASSWORD_FILE=/root/password outboxd verify");

    for (variable, command) in [
        (format!("OUTBOXD_DATABASE_PATH={BLOG}"), "db backup /home/shop/blog.db"),
        ("OUTBOXD_DATABASE_PATH=/etc/new.db".into(), "db init"),
        ("OUTBOXD_CONFIG=/root/password".into(), "config check"),
        ("OUTBOXD_HTTP_TOKENS=/etc/new.db".into(), "token a read"),
    ] {
        set(&variable);
        assert_contains(&host.admin_exits(78, &format!("sudo outboxd {command}")), &["can write /home/shop/.env"]);
    }
    host.sh("test ! -e /home/shop/blog.db; test ! -e /etc/new.db");
}

#[test]
fn advice_names_the_instance_and_checks_its_user() {
    let host = Host::with_shop_service();
    let config = "--config /etc/outboxd/blog.toml";
    host.admin(&format!("sudo outboxd db init {BLOG}; sudo outboxd service install {config} --database {BLOG}"));
    host.admin(&format!("sudo outboxd db backup /var/backups/b.db {config}"));
    assert_contains(&host.admin(&format!("sudo outboxd config check --database {BLOG}")), &["blog.toml: ok"]);
    assert_contains(&host.admin("sudo outboxd config check --database /srv/other.db"), &["config.toml: ok"]);
    host.sh("echo typo = 1 >> /etc/outboxd/blog.toml; ! systemctl reload outboxd@blog; sed -i /typo/d /etc/outboxd/blog.toml");
    await_containing("`systemctl restart outboxd@blog`", s(60), || {
        host.try_admin(&format!("sudo outboxd status {config}")).1
    });

    let restore = format!("sudo outboxd db restore /var/backups/b.db {config}");
    let refusal = host.admin_exits(1, &restore);
    host.admin(&format!("sudo {}; {restore}", refusal.split('`').nth(1).expect("a command")));
    assert_eq!(host.show("outboxd", "ActiveState"), "active");

    host.sh(&format!("chown shop {BLOG}*; chmod 0600 {BLOG}*; outboxd db init /srv/root.db"));
    let report = host.doctor(config);
    report.assert_finding("owner and mode", "fail", "the daemon's user blog cannot write", "");
    report.assert_finding("daemon", "warn", "no daemon is running", "`systemctl start outboxd@blog`");
    host.doctor(&format!("{config} --database /srv/root.db")).assert_finding("owner and mode", "ok", "root.db", "");
}

#[test]
fn applications_user_keeps_its_backups_and_deploys_but_gets_no_configuration() {
    let host = Host::with_shop_service();
    let as_shop = |command: &str| format!("sudo -iu shop outboxd --database {SHOP} {command}");
    for command in ["db init", "db backup b.db", "db check", "maintenance -- true", "status", "pause", "resume"] {
        host.admin(&as_shop(command));
    }
    for command in ["run", "db prune", "--config /etc/outboxd/config.toml db backup c.db"] {
        assert_contains(&host.admin_exits(78, &as_shop(command)), &["Permission denied", "use sudo"]);
    }
    host.admin_exits(2, "sudo -u shop ls /etc/outboxd");
    host.sh("systemctl stop outboxd");
    host.admin(&as_shop("maintenance -- true"));
    host.admin_exits(78, &as_shop("capture add orders"));
    host.admin("sudo outboxd capture add orders");
    assert!(!host.admin_exits(78, &as_shop("capture backfill orders")).contains("outboxd:  ("));
}

#[test]
fn one_command_repairs_the_permissions_of_all_secrets() {
    let host = Host::with_shop_service();
    let webhook = "name = 'a'\nurl_file = 'url'\nsecret_file = 'secret'\nheaders_file = 'headers'";
    host.machine.write("etc/outboxd/config.toml", &format!("database.path = '{SHOP}'\n[[webhook]]\n{webhook}"));
    host.sh("cd /etc/outboxd; echo http://127.0.0.1:9 > url; echo whsec_$(head -c 32 /dev/urandom | base64) > secret");
    let spoil = "cd /etc/outboxd; echo 'A: b' > headers; chown root: url secret headers; chmod 0600 url secret headers";
    host.sh(&format!("{spoil}; chmod 0644 headers"));
    let fix = host.doctor("").assert_finding("secrets", "fail", "/etc/outboxd/url, /etc/outboxd/secret", "");
    host.sh(&fix.replace(", then", " &&"));
    host.doctor("").assert_finding("secrets", "ok", "", "");

    host.sh(spoil);
    let refusal = host.admin_exits(78, "sudo outboxd service install");
    host.sh(refusal.split('`').nth(1).expect("a command"));
    host.admin("sudo outboxd service install");
}
