//! The files and commands of `docs/install/example.md`.

use super::{EMIT, Host, SHOP};
use crate::support::{assert_contains, await_eq, blocks, s};

const PAGE: &str = include_str!("../../../docs/install/example.md");
const BILLING: &str = "/srv/billing/data/app.db";

const CERTIFICATES: &str = "cd /home/admin
key='-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes'
openssl req -x509 $key -subj /CN=ca -out ca.pem -keyout ca.key
openssl req -x509 $key -subj /CN=nats -CA ca.pem -CAkey ca.key -out nats.pem -keyout nats.key \
    -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
const SERVER: &str = "tls { cert_file: /home/admin/nats.pem, key_file: /home/admin/nats.key }
authorization { users: [{ user: shop, password: first }, { user: billing, password: second }] }";

#[test]
fn sender_inbox_and_backup_timer_work_as_documented() {
    let host = Host::boot_with_sudo();
    host.sh("useradd -m -U billing; install -d -o billing -g billing -m 0700 /srv/billing/data");
    host.sql("billing", BILLING, "CREATE TABLE invoices (order_id TEXT PRIMARY KEY)");
    host.sh(CERTIFICATES);
    host.machine.write("etc/nats.conf", SERVER);
    host.start_nats_with("-c /etc/nats.conf");
    let names = ["shop.toml", "billing.toml", "password.conf", "outboxd-backup.service", "outboxd-backup.timer"];
    let files = names.into_iter().zip([blocks(PAGE, "toml"), blocks(PAGE, "ini")].concat());
    for (name, text) in files.chain([("shop.password", "first\n"), ("billing.password", "second\n")]) {
        host.machine.write(&format!("home/admin/{name}"), &text.replace("nats.example.com", "127.0.0.1"));
    }
    let scripts = blocks(PAGE, "console").into_iter().map(|block| block.replace("$ sudo", "sudo"));
    let [services, timer] = &Vec::from_iter(scripts)[..] else { panic!("two blocks") };

    let installed = host.admin(services);
    assert!(!installed.contains("warning"), "{installed}");
    host.sql("shop", SHOP, &EMIT.replace("a.b", "order.paid"));
    await_eq("the invoice", "7\n", s(60), || host.sql("billing", BILLING, "SELECT * FROM invoices"));
    for options in ["", "--config /etc/outboxd/billing.toml"] {
        assert_contains(&host.try_admin(&format!("sudo outboxd doctor {options}")).1, &[", 0 fail"]);
    }

    host.sh("mkdir -p /var/backups/shop; cd /var/backups/shop; touch -d '20 days ago' 20200101T030000Z.db own.db");
    host.admin(timer);
    assert_eq!(host.show("outboxd-backup.timer", "ActiveState"), "active");
    let query = "cd /var/backups/shop; ls | wc -l; sqlite3 *Z.db 'SELECT count(*) FROM outbox_events'";
    assert_eq!(host.sh(query), "2\n1\n");
}
