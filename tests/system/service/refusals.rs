//! The setups that `service install` refuses, without changing anything.

use super::{BLOG, CARGO_BIN, COPY, Host, SHOP};
use crate::support::{assert_contains, await_containing, s};

impl Host {
    #[track_caller]
    fn assert_refuses(&self, code: i32, options: &str, reasons: &[&str]) {
        let state = || self.installed_files() + &self.sh("cat /etc/outboxd/*.toml /etc/group 2>&1 || true");
        let before = state();
        assert_contains(&self.fail(code, &format!("service install {options}")), reasons);
        assert_eq!(state(), before, "{options}");
    }
}

#[test]
fn unsuitable_database_is_refused() {
    let host = Host::boot();
    let database = format!("--database {SHOP}");
    host.assert_refuses(78, "", &["/etc/outboxd/config.toml does not exist"]);
    host.assert_refuses(2, "--config /srv/shop.toml", &["no service reads /srv/shop.toml"]);
    host.assert_refuses(69, "--database /srv/shop/data/typo.db", &["typo.db does not exist"]);
    host.assert_refuses(69, &database, &[&format!("outboxd db init {database}")]);
    host.sh(&format!("outboxd db init {SHOP}; outboxd db init /srv/root.db; install -o shop {SHOP} /tmp/app.db"));
    host.assert_refuses(78, "--database /srv/root.db", &["would run as root", "docs/install/by-hand.md"]);
    host.assert_refuses(78, "--database /tmp/app.db", &["cannot see /tmp/app.db"]);
    host.sh(&format!("runuser -u blog -- ln -s {SHOP} /home/blog/app.db"));
    host.assert_refuses(78, "--database /home/blog/app.db", &["/home/blog/app.db belongs to blog"]);
    host.sh("chown root /srv/shop/data; chmod 0755 /srv/shop/data");
    host.assert_refuses(78, &database, &["user shop cannot use"]);
    host.sh(&format!("chown shop /srv/shop/data; cp {CARGO_BIN} /opt/outboxd"));

    let flags = format!("{database} --capture orders --webhook http://127.0.0.1:9/");
    host.sh(&format!("systemd-run --unit by-hand --uid shop --property Type=notify /opt/outboxd run {flags}"));
    host.assert_refuses(69, &database, &["a daemon other than outboxd.service"]);
    await_containing("orders", s(60), || host.sh(&format!("outboxd capture list {database}")));
    let webhooks = "SELECT name FROM outboxd_webhooks";
    await_containing("default", s(60), || host.sql("shop", SHOP, webhooks));
    host.sh("systemctl stop by-hand");
    host.assert_refuses(78, &database, &["with captures and webhooks"]);

    // A capture that is not declared needs no configuration.
    host.sh(&format!("outboxd db init {BLOG}; outboxd capture add orders --database {BLOG}"));
    host.sh(&format!("outboxd service install --database {BLOG}"));
}

#[test]
fn files_and_services_of_others_are_left_alone() {
    let host = Host::boot();
    let database = format!("--database {SHOP}");
    host.sh(&format!("outboxd db init {SHOP}; outboxd db init {BLOG}; echo other > {COPY}"));
    host.assert_refuses(78, &database, &["/usr/local/bin/outboxd was not installed by this command"]);
    // This is where `sudo pip install` puts the executable.
    host.sh(&format!("install {CARGO_BIN} {COPY}; echo '[Unit]' > /etc/systemd/system/outboxd.service"));
    host.assert_refuses(78, &database, &["/etc/systemd/system/outboxd.service was not written by this command"]);
    host.sh("rm /etc/systemd/system/outboxd.service; install -D -o blog /dev/null /var/lib/outboxd/blog.db");
    host.assert_refuses(78, &database, &["/var/lib/outboxd/blog.db belongs to blog"]);
    host.sh(&format!("rm /var/lib/outboxd/blog.db; outboxd service install {database}"));

    host.assert_refuses(78, &format!("--database {BLOG}"), &["names another database"]);
    host.fail(78, &format!("service uninstall --database {BLOG}"));
    host.sh("sed -i s/shop/blog/ /etc/outboxd/config.toml");
    host.assert_refuses(78, "", &["is set up to run as shop"]);
    host.sh("sed -i 's/blog/shop/; s/^#credentials_file/token_file/' /etc/outboxd/config.toml");
    host.sh("umask 077; echo secret > /etc/outboxd/outboxd.creds");
    let refusal = host.fail(78, "service install");
    host.sh(refusal.split('`').nth(1).expect("a command"));
    host.sh("outboxd service install");

    // A second service shares the secret, and asks for the same port.
    host.sh("sed s/shop/blog/ /etc/outboxd/config.toml > /etc/outboxd/blog.toml");
    let refusal = host.fail(78, "service install --config /etc/outboxd/blog.toml");
    host.sh(refusal.split('`').nth(1).expect("a command"));
    let blog = "--config /etc/outboxd/blog.toml";
    host.assert_refuses(78, blog, &["outboxd.service has the same http.listen (127.0.0.1:8787)"]);
    // A port that some other program has taken may be free again soon.
    host.sh("systemctl disable --now outboxd");
    host.sh(&format!("systemd-run --unit trial --property Type=notify {COPY} run"));
    assert_contains(&host.sh(&format!("outboxd service install {blog}")), &["has no dashboard"]);
    host.sh("systemctl stop trial");
    host.assert_refuses(78, "", &["outboxd@blog.service has the same http.listen"]);
    host.sh(&format!("outboxd service uninstall {blog}; outboxd service install"));

    let drop_in = "/etc/systemd/system/outboxd.service.d/10-install.conf";
    host.sh(&format!("echo Nice=5 >> {drop_in}"));
    host.assert_refuses(78, "", &["10-install.conf was not written by this command, or has been edited"]);
    host.sh("outboxd service uninstall");
    assert_eq!(host.installed_files(), format!("/etc/systemd/system/outboxd.service.d\n{drop_in}\n{COPY}\n"));
}

#[test]
fn draft_must_continue_the_stream_the_subjects_and_the_source() {
    let host = Host::boot_with_sudo();
    host.start_nats();
    host.sh(&format!("outboxd db init {SHOP}"));
    let run_with = |variables: &str| {
        let run = format!("env {variables} outboxd run --database {SHOP}");
        host.sh(&format!("systemd-run --unit trial --uid shop --property Type=notify {run}"));
        host.assert_delivers("shop", SHOP);
        host.sh("systemctl stop trial");
    };
    let install = format!("sudo outboxd service install --database {SHOP}");
    let variables =
        "OUTBOXD_STREAM_NAME=SHOP OUTBOXD_STREAM_SUBJECTS=shop.* OUTBOXD_RELAY_SUBJECT=shop.all OUTBOXD_SOURCE=eu";
    run_with(variables);
    let refusal = host.admin_exits(78, &format!("export {variables}; {install}"));
    assert_contains(&refusal, &["stream.name = \"SHOP\"", "relay.subject = \"shop.all\"", "source = \"eu\""]);
    assert_eq!(host.installed_files(), format!("{COPY}\n"));

    // Variables in a drop-in count, and so does a configuration that the operator has written.
    let drop_in = "etc/systemd/system/outboxd.service.d/own.conf";
    host.machine.write(drop_in, &format!("[Service]\nEnvironment={variables}"));
    host.admin(&format!("{install} --dry-run; sudo rm /{drop_in}"));
    host.machine.write("etc/outboxd/config.toml", &format!("database.path = '{SHOP}'"));
    host.admin(&format!("{install} --dry-run; sudo rm /etc/outboxd/config.toml"));
    run_with("");
    host.admin(&install);
    host.assert_delivers("shop", SHOP);
}

#[test]
fn draft_must_continue_the_subjects_of_tenants() {
    let host = Host::boot_with_sudo();
    host.start_nats();
    let database = "--database '/srv/shop/data/{tenant}.db'";
    host.sh(&format!("outboxd db init {database} --tenant app"));
    let install_after = |variables: &str| {
        let run = format!("env {variables} outboxd run {database}");
        host.sh(&format!("systemd-run --unit trial --uid shop --property Type=notify {run}"));
        host.assert_delivers("shop", SHOP);
        host.sh("systemctl stop trial");
        host.try_admin(&format!("sudo outboxd service install {database} --dry-run"))
    };
    let (code, output) = install_after("");
    assert_eq!(code, Some(0), "{output}");
    let (code, output) = install_after("'OUTBOXD_RELAY_SUBJECT=events.{tenant}.all'");
    assert_eq!(code, Some(78), "{output}");
    assert_contains(&output, &["relay.subject = \"events.app.all\""]);
}

#[test]
fn draft_needs_an_absolute_path() {
    let host = Host::boot_with_sudo();
    host.sh(&format!("outboxd db init {SHOP}; chmod 0755 /srv/shop/data; ln -s data /srv/shop/current"));
    let install = "cd /srv/shop/current; sudo outboxd service install --database";
    assert_contains(&host.admin_exits(2, &format!("{install} app.db")), &["absolute path"]);
    host.admin(&format!("{install} $PWD/app.db"));
    assert_contains(&host.machine.read("etc/outboxd/config.toml"), &["/srv/shop/current/app.db"]);
    // Nothing is written for an existing configuration.
    host.admin(&format!("{install} app.db"));
}

#[test]
fn older_executable_does_not_replace_a_newer_copy() {
    let host = Host::boot();
    host.sh(&format!("outboxd db init {SHOP}; outboxd service install --no-start --database {SHOP}"));
    let path = "etc/systemd/system/outboxd.service";
    let unit = host.machine.read(path);
    let body = unit.split_once('\n').unwrap().1.replacen(env!("CARGO_PKG_VERSION"), "999.0.0", 1);
    let checksum = outboxd_event::fnv1a(body.bytes());
    host.machine.write(path, &format!("# Generated by outboxd. {checksum:016x}\n{body}"));
    host.rebuild();
    host.assert_refuses(78, "", &["is version 999.0.0"]);
    host.sh(&format!("rm {COPY}; outboxd service install --no-start; cmp {CARGO_BIN} {COPY}"));
}
