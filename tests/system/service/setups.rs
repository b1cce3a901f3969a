//! The drop-in that `service install` derives from each kind of configuration.

use super::{BLOG, CARGO_BIN, Host, SHOP};
use crate::support::{assert_contains, await_containing, await_eq, s};

impl Host {
    /// Installs the instance `name` with a configuration.
    #[track_caller]
    fn install_instance(&self, name: &str, config: &str) {
        self.machine.write(&format!("etc/outboxd/{name}.toml"), &format!("http.listen = ''\n{config}"));
        self.sh(&format!("outboxd service install --config /etc/outboxd/{name}.toml"));
    }

    /// Installs a capture of the table `orders`, and waits until it has published a row.
    #[track_caller]
    fn assert_captures(&self, name: &str, owner: &str, application: &str, is_read_only: bool) {
        self.sql(owner, application, "INSERT INTO orders DEFAULT VALUES");
        let outbox = format!("database.path = '/var/lib/outboxd@{name}/outboxd.db'");
        let capture = format!("database = '{application}'\ntables = ['orders']\nbackfill = true");
        self.install_instance(name, &format!("{outbox}\n[capture]\n{capture}\nread_only = {is_read_only}"));
        let published = format!("outboxd events list --status published --config /etc/outboxd/{name}.toml");
        await_containing("orders/1", s(60), || self.sh(&published));
        self.sh(&format!("outboxd service install --config /etc/outboxd/{name}.toml"));
    }
}

#[test]
fn captures_run_with_the_least_access_that_works() {
    let host = Host::boot();
    host.start_nats();
    host.assert_captures("private", "shop", SHOP, true);
    assert_eq!(host.show("outboxd@private", "User"), "shop");
    host.sh(&format!("chmod 0750 /srv/blog/data; chmod 0640 {BLOG}"));
    host.assert_captures("group", "blog", BLOG, true);
    assert_eq!(
        ["User", "SupplementaryGroups"].map(|name| host.show("outboxd@group", name)),
        ["outboxd", "outboxd blog"]
    );
    for unit in ["outboxd@private", "outboxd@group"] {
        assert!(!host.show(unit, "ReadWritePaths").contains("/srv"), "{unit}");
    }
    host.sql("shop", "/home/shop/app.db", "CREATE TABLE orders (id INTEGER PRIMARY KEY)");
    host.assert_captures("triggers", "shop", "/home/shop/app.db", false);
}

#[test]
fn read_only_capture_can_read_a_wal_with_another_group_and_a_file_without_names() {
    let host = Host::boot();
    host.start_nats();
    host.sql("shop", SHOP, "PRAGMA journal_mode = WAL");
    host.sh(&format!(
        "groupadd readers; chgrp -R readers /srv/shop/data; chmod 0750 /srv/shop/data; chmod 0640 {SHOP}"
    ));
    // With the setgid bit, the WAL gets the file's group.
    host.sh("chmod g+s /srv/shop/data");
    host.assert_captures("old", "shop", SHOP, true);
    host.sh("chmod g-s /srv/shop/data; outboxd service install --config /etc/outboxd/old.toml");
    host.assert_captures("new", "shop", SHOP, true);
    assert_eq!(["outboxd@old", "outboxd@new"].map(|unit| host.show(unit, "User")), ["outboxd", "shop"]);
    host.sh(&format!("systemd-run --uid shop sqlite3 {SHOP} 'INSERT INTO orders VALUES (9)' '.shell sleep 600'"));
    for name in ["old", "new"] {
        await_containing("orders/9", s(60), || {
            host.sh(&format!("outboxd events list --config /etc/outboxd/{name}.toml"))
        });
    }

    host.sh("chown -R 4711:4711 /srv/blog/data; chmod -R a+rX /srv/blog/data");
    host.assert_captures("volume", "root", BLOG, true);
}

#[test]
fn home_that_is_a_link_is_revealed() {
    let host = Host::boot();
    host.sh("mkdir /srv/homes; cp -a /home/shop /srv/homes; mv /home /home.before; ln -s srv/homes /home");
    let database = "/srv/homes/shop/app.db";
    host.sql("shop", database, "CREATE TABLE orders (id)");
    let installed = host.sh(&format!("outboxd db init {database}; outboxd service install --database {database}"));
    assert_contains(&installed, &["is running as shop"]);
}

#[test]
fn read_only_capture_that_ran_by_hand_is_installed_only_with_its_outbox() {
    let host = Host::boot();
    let run = format!("{CARGO_BIN} run --capture-from {SHOP} --capture orders --read-only");
    // Root switches to the owner of the directory, who then remembers the outbox.
    host.sh(&format!("systemd-run --unit trial --working-directory /home/shop {run}"));
    await_containing("outboxd started", s(60), || host.sh("journalctl --unit trial"));
    host.sh("systemctl stop trial");
    let capture = format!("database = '{SHOP}'\ntables = ['orders']\nread_only = true");
    let config = format!("database.path = '/var/lib/outboxd/outboxd.db'\n[capture]\n{capture}");
    host.machine.write("etc/outboxd/config.toml", &config);
    assert_contains(&host.fail(78, "service install"), &["another outbox, /home/shop/outboxd.db"]);
    host.sh("mkdir -p /var/lib/outboxd; mv /home/shop/outboxd.db* /var/lib/outboxd/; outboxd service install");
}

#[test]
fn tenants_publish_to_an_inbox() {
    let host = Host::boot();
    host.start_nats();
    host.sh(&format!("outboxd db init {BLOG}; outboxd db init {SHOP}"));
    host.sh("outboxd service install --database '/srv/shop/data/{tenant}.db'");
    let handler = "event_type = '*'\napply = 'sql'\nsql = 'INSERT INTO orders VALUES (:aggregate_id)'";
    host.install_instance(
        "inbox",
        &format!("database.path = '{BLOG}'\ninbox.enabled = true\n[[inbox.handler]]\n{handler}"),
    );
    host.assert_delivers("shop", SHOP);
    await_eq("the event to be applied", "7\n", s(60), || host.sql("blog", BLOG, "SELECT id FROM orders"));

    host.sh("outboxd service uninstall --config /etc/outboxd/inbox.toml");
    let refusal = host.fail(78, &format!("service install --config /etc/outboxd/other.toml --database {BLOG}"));
    assert!(refusal.contains("with an inbox"), "{refusal}");
}

#[test]
fn links_stay_unresolved_and_paths_stay_text() {
    let host = Host::boot();
    host.start_nats();
    let shared = "/home/shop/it's 100%h $HOME";
    let configured = "/home/shop/current/app.db";
    let as_shop = |command: &[&str]| host.machine.run(&[&["runuser", "-u", "shop", "--"], command].concat());
    as_shop(&["mkdir", shared, "/home/shop/1", "/home/shop/2"]);
    host.sql("shop", &format!("{shared}/app.db"), "CREATE TABLE orders (id)");
    for release in ["/home/shop/1", "/home/shop/2"] {
        as_shop(&["ln", "-s", &format!("{shared}/app.db"), release]);
    }
    as_shop(&["ln", "-s", "1", "/home/shop/current"]);
    host.sh(&format!("outboxd db init {configured}; outboxd service install --database {configured}"));
    assert!(host.machine.read("etc/outboxd/config.toml").contains(configured));
    host.assert_delivers("shop", configured);

    as_shop(&["sh", "-ec", "cd; ln -sfn 2 current; rm -r 1"]);
    host.sh("systemctl restart outboxd");
    host.assert_delivers("shop", configured);
}
