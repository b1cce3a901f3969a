"""drizzle-kit generates and applies migrations while all tables are captured."""

import os
import pty
import re
import select
import shutil
import subprocess
from collections import Counter
from pathlib import Path

from harness import TIMEOUT, main, replace, run
from outbox import ExternalOutbox, InlineOutbox

KIT = ["node", "node_modules/drizzle-kit/bin.cjs"]
# Its key is declared SERIAL, which SQLite does not fill in, so it is NULL in every row.
JOURNAL = "__drizzle_migrations"


def generate_rename():
    """Runs `generate` on a terminal, where it asks whether a column is new or renamed, and picks the second answer."""
    ours, theirs = pty.openpty()
    with subprocess.Popen([*KIT, "generate"], stdin=theirs, stdout=theirs, stderr=theirs) as kit:
        try:
            screen = b""
            while b"rename column" not in screen:
                assert select.select([ours], [], [], TIMEOUT)[0], screen
                screen += os.read(ours, 4096)
            os.write(ours, b"\x1b[B\r")
            assert kit.wait(TIMEOUT) == 0
        finally:
            kit.kill()
            os.close(ours)
            os.close(theirs)


def generate(*statements, rename=False):
    """Generates a migration and checks that it contains the statements under test."""
    if rename:
        generate_rename()
    else:
        run(*KIT, "generate")
    migration = max(Path("migrations").glob("*.sql")).read_text()
    for statement in statements:
        assert statement in migration, migration


def install(node_modules):
    shutil.copytree(Path(__file__).with_suffix(""), ".", dirs_exist_ok=True)
    os.symlink(node_modules, "node_modules")
    generate('WHERE "users"."deleted_at" is null')
    run(*KIT, "migrate")
    run("node", "app.js", "before")


def capture_add(node_modules):
    install(node_modules)
    labels = ["before"]
    outboxd = InlineOutbox("app.db")
    advice = outboxd.cli("db", "init")
    outboxd.daemon.start()
    outboxd.capture_all([JOURNAL])

    def use(label):
        labels.append(label)
        run("node", "app.js", label)

    def migrate(label, backfill=None):
        """Migrates beside the daemon, and writes without waiting for it to follow."""
        run(*KIT, "migrate")
        use(label)
        outboxd.await_repair()
        if backfill:
            outboxd.cli("capture", "backfill", backfill)
        outboxd.assert_replicated()

    use("captured")
    outboxd.assert_replicated()

    replace("schema.js", 'db.text("name"),', 'db.text("name"), plan: db.text("plan").default("free"),')
    replace("schema.js", 'coupon: db.text("coupon").unique(),', "")
    generate("ADD `plan`", "DROP INDEX `orders_coupon_unique`", "DROP COLUMN `coupon`")
    migrate("added-and-dropped")

    replace("schema.js", 'db.text("name")', 'db.text("full_name")')
    generate('RENAME COLUMN "name" TO "full_name"', rename=True)
    # Earlier events are complete, but the reader holds the column under its old name.
    migrate("renamed", backfill="users")

    replace("schema.js", 'db.real("total")', 'db.real("total").notNull()')
    generate("DROP TABLE `orders`")
    migrate("rebuilt")

    replace("schema.js", '.default("free")', '.default("trial")')
    generate("DROP TABLE `users`")
    outboxd.cli("maintenance", "--", *KIT, "migrate")
    use("maintenance")
    outboxd.assert_replicated()

    # With the lines that `db init` prints, `push` leaves the tables and the view of outboxd alone.
    tables_filter, view = re.search(r"(tablesFilter: .*); and in the schema: (.*)", advice).groups()
    replace("drizzle.config.js", "dialect:", f"{tables_filter}, dialect:")
    replace("schema.js", "export const users", f"const {{ sqliteView }} = db;\n{view}\nexport const users")
    replace("schema.js", 'id: db.text("id").primaryKey(),', 'id: db.text("id").primaryKey(), note: db.text("note"),')
    ours = "SELECT name FROM sqlite_schema WHERE tbl_name GLOB 'outbox*' ORDER BY name"
    before = outboxd.query(ours)
    assert "Changes applied" in run(*KIT, "push").stdout
    assert outboxd.query(ours) == before
    use("pushed")
    outboxd.await_repair()
    outboxd.assert_replicated()

    assert outboxd.columns("users") == ["id", "email", "full_name", "plan", "deleted_at"]
    assert outboxd.columns("orders") == ["id", "user_id", "total", "note"]
    assert len(outboxd.reader.rows["users"]) == 2 * len(labels)
    assert outboxd.reader.rows["orders"].keys() == {f"{label}-1" for label in labels}
    outboxd.assert_healthy()


def capture_from(node_modules):
    install(node_modules)
    outboxd = ExternalOutbox("app.db", [JOURNAL], f'skip_tables = ["{JOURNAL}"]')
    outboxd.daemon.start()
    outboxd.await_captures()

    replace("schema.js", 'db.real("total")', 'db.real("total").notNull()')
    generate("DROP TABLE `orders`")
    run(*KIT, "migrate")
    run("node", "app.js", "rebuilt")

    # With the setting that the daemon logs, `push` leaves the change log alone.
    setting = outboxd.advice("Drizzle").partition(": ")[2]
    replace("drizzle.config.js", "dialect:", f"{setting}, dialect:")
    replace("schema.js", 'db.text("name"),', 'db.text("name"), plan: db.text("plan").default("free"),')
    pushed = run(*KIT, "push", "--verbose").stdout
    assert "Changes applied" in pushed and "outboxd_" not in pushed, pushed
    run("node", "app.js", "pushed")
    outboxd.assert_replicated()
    assert Counter(user["plan"] for user in outboxd.reader.rows["users"].values()) == {"free": 4, "pro": 2}
    outboxd.assert_healthy()


main(capture_add, capture_from)
