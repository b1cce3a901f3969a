//! The examples at the end of each subcommand's `--help`. A test checks that every example parses.

use clap::Command;

pub(super) const OVERVIEW: &str = "\
Examples:
  outboxd db init app.db                         Add the outbox to an application's database
  outboxd run --database app.db                  Publish its events to a local NATS server
  outboxd run --database app.db --webhook URL    Post them to a URL instead
  sudo outboxd service install --database app.db      Run it as a systemd service
  outboxd status                                 Show the daemon's state and the backlog
  outboxd doctor                                 Diagnose problems and suggest fixes
  outboxd events list --status failed            List failed events and their errors
  outboxd events retry evt-01K6W3P8Y7            Retry a failed event
  outboxd explain 10077                          Explain an error code
  outboxd dev --capture-from app.db --capture jobs     See the row changes of a table as events

Exit codes: 0 ok, 1 failure, 2 usage, 3 partial, 69 unavailable, 70 internal, 78 configuration.
See `outboxd explain CODE` for details.";

/// The examples and notes of each subcommand, under a `## name` heading.
const EXAMPLES: &str = r#"
## run
  outboxd run
  outboxd run --database shop.db
  outboxd --config plant-a.toml run --grace 5s
  outboxd run --database shop.db --webhook https://example.com/events
  outboxd run --database shop.db --webhook https://example.com/events --webhook-secret-file secret
  outboxd run --capture-from shop.db --capture orders --webhook https://example.com/events
  outboxd run --capture-from shop.db --capture orders --read-only
  outboxd run --database copy.db --copy          Keep the tables of `copy init` up to date

--webhook needs no configuration file. Variables such as OUTBOXD_WEBHOOK_HEADERS_FILE set the
webhook's other keys. Other users can see a command line, so put a secret URL in url_file instead.

On SIGTERM or SIGINT, outboxd finishes in-flight work within --grace and exits with 0. A second
signal stops it immediately with exit code 1. No events are lost in either case.
SIGHUP reloads the configuration, like `outboxd reload`.
Exits with 69 if the database or its tables do not exist yet, and with 78 if an operator must act.

## service install
  sudo outboxd service install --database /srv/shop/data/app.db
  sudo outboxd service install                   Use /etc/outboxd/config.toml as it is
  sudo outboxd service install --config /etc/outboxd/blog.toml      The instance outboxd@blog

The service runs as the owner of the database, and can write only the directories that its
configuration names. --database writes a minimal configuration if there is none. Repeat the command
after you have changed a path in the configuration.
Without the Debian package, it also installs the units and a copy of this executable in
/usr/local/bin. To upgrade that copy, run the new executable by its path.
Exits with 1 if the service does not start, and with 3 if another service does not restart.

## service uninstall
  sudo outboxd service uninstall
  sudo outboxd service uninstall --config /etc/outboxd/blog.toml

The units and the copy of the executable are removed with the last service. The configuration, the
databases and the user outboxd stay.

## dev
  outboxd dev --database shop.db --capture orders --capture customers
  outboxd dev --database shop.db --capture orders --webhook http://localhost:3000/events

Without --webhook, it starts a nats-server on loopback. Its files are in FILE.outboxd.dev.
The server is found or downloaded as for `outboxd demo`, and replaces any in the configuration.
Ctrl-C stops the daemon and the server. The tables and captures stay; dev prints how to remove them.
Exits with 78 if the database has published to another stream, and with 69 if a daemon is running.

## status
  outboxd status
  outboxd status --watch
  outboxd status --json | jq .outbox.pending
  outboxd status --tenant acme                   One file, if database.path contains {tenant}
  outboxd status --check                         Container health check

If no daemon is running, the statistics are read from the database. Without --check, the exit code
is 0 in every state.
--check reports the same result as /livez and fails only if a restart could help. The daemon counts
as healthy while a destination is down, the disk is full or publishing is paused.

## tenants list
  outboxd tenants
  outboxd tenants --json | jq -r '.[] | select(.failed > 0) | .name'
  outboxd status --tenant acme                   Show one tenant in detail

If database.path contains {tenant}, each matching file is a tenant. If no daemon is running, the
command reads the tenants' files.

## tenants remove
  outboxd tenants remove acme --dry-run          List the files and the undelivered events
  outboxd tenants remove acme --yes

Nothing is removed if another program has the file open, or if its events cannot be delivered.

## maintenance
  outboxd maintenance -- npx prisma migrate deploy
  outboxd maintenance --drop-triggers -- python manage.py migrate

Daemons close the database while COMMAND runs. Afterwards, captures are restored and an event is
emitted for each row that changed without one. If outboxd is killed, the daemon finishes this work
and resumes. Without --tenant it covers every tenant's file.
Exits with COMMAND's exit code, with 128 plus the signal number if it was killed, or with 126 or
127 if it could not be started.

## pause
  outboxd pause --for 30m                        Pause during maintenance of a destination
  outboxd pause
  outboxd pause --webhook billing                Pause only this webhook

Events accumulate in the outbox and are published in order afterwards. The pause applies to every
daemon on the database. The command returns once publishing has stopped.
Without --tenant, the command pauses every existing tenant. Tenants created later are not paused.

## resume
  outboxd resume
  outboxd resume --webhook billing               Also ends the pause after a 410 response

A webhook's own pause and the global pause are independent. Events are sent when both have ended.

## reload
  outboxd config check && outboxd reload

If the configuration is invalid or a changed key requires a restart, the daemon keeps its current
configuration, and the command names the key and exits with 78.

## dashboard
  outboxd dashboard                              Print the URL to open in a browser
  ssh -L 8787:127.0.0.1:8787 plant-a outboxd dashboard     Open a remote dashboard locally

The dashboard shows nothing without a key, which is valid for 12 hours or until the daemon exits.
Actions taken with it are recorded in the audit log under the user who requested it.

## token
  outboxd token shop produce                     For a client that sends events
  outboxd token prometheus read                  For a read-only client
  TOKEN=$(outboxd token shop produce)            Send it as "Authorization: Bearer $TOKEN"

`produce` allows sending events and changing assets. `read` allows listing events, dead letters and
the audit log. `operate` allows the same as `read`, and also viewing payloads, retrying, discarding
and pausing.
To revoke a token, delete its line from the http.tokens file.

## audit
  outboxd audit
  outboxd audit --limit 1 --json | jq -r '.[].detail'    Recover a payload that was just discarded

## verify
  outboxd verify
  outboxd verify --since 24h --json
  outboxd verify --repair                        Repair after a NATS server lost power

Events that the stream's limits removed are counted separately. --repair only changes rows that
have a stream sequence. An event counts as missing only if the stream leader confirms it, and the
daemon checks again before republishing.

## erase
  outboxd erase --aggregate users/42 --reason 'ticket 1234' --dry-run
  outboxd erase --aggregate users/42 --aggregate orders/7 --reason 'ticket 1234' --yes

Delete the rows in the application first. The command refuses while an event of the aggregates has
not been delivered, and lists what it cannot reach. If it exits with 3 or is interrupted, run it
again. See docs/data.md.

## doctor
  outboxd doctor
  outboxd doctor --verbose                       Also list the checks that have passed
  sudo outboxd doctor                            Also inspect other users' processes
  outboxd doctor --json | jq '.[] | select(.level != "ok")'

Exits with 0 if all checks pass, 3 if there are warnings, and 1 if a check fails. It changes
nothing and does not need a running daemon. Checks that scan the database stop after five seconds;
use `outboxd db check` for a full scan.

## demo
  outboxd demo
  outboxd demo --fast --keep

Exits with 0 only if every event arrived exactly once, in order and unmodified.

## bench
  outboxd bench drain latency                    Takes about a minute
  outboxd bench drain --server always            Use a server that syncs every message
  outboxd bench link                             Imitate slow links, for about three minutes
  outboxd bench operations --aggregates 100      Measure replays, refills and searches
  outboxd bench inbox --events 100000 --json

## explain
  outboxd explain 78
  outboxd explain 10077
  outboxd explain all

## completions
  outboxd completions bash > /etc/bash_completion.d/outboxd
  outboxd completions zsh > ~/.zfunc/_outboxd
  outboxd completions fish > ~/.config/fish/completions/outboxd.fish

## man
  outboxd man /usr/local/share/man/man1

## version
  outboxd version

## db init
  outboxd db init shop.db
  outboxd db init                                Use the configured database
  outboxd db init --tenant acme                  Create a tenant's file
  outboxd db init --example                      Also create the example table `assets`

Your own tables are not modified. Running it again is safe and only recreates missing objects.
In the inline setup, `run` does not create a missing database.

## db migrate
  outboxd db migrate --dry-run                   Show the plan and how long writers would wait
  outboxd db migrate shop.db
  outboxd db migrate --compat debezium           For applications that insert into `outbox`

Make a backup first with `outboxd db backup FILE`. The migration runs in one transaction, so an
error leaves the database unchanged. It also recreates outboxd's missing indexes and triggers.

## db schema
  outboxd db schema > outbox.sql
  outboxd db schema --for-migration > migrations/0007_outbox.sql

The plain script switches to WAL mode and has its own transaction, and must run only once.

## db check
  outboxd db check
  outboxd db check --json

Reads the whole file, which takes seconds per gigabyte. `outboxd doctor` runs a quicker check.

## db backup
  outboxd db backup /var/backups/app.db

The backup is a consistent snapshot. It is verified before it gets its final name.
Use `outboxd db restore` to restore it.

## db restore
  outboxd db restore /var/backups/app.db

Stop the application and outboxd first. The backup is not modified, and the replaced file is kept
next to the database. If there is a stream, aggregate versions continue after those published since
the backup, and the command reports how many published events the backup lacks. If NATS is
unreachable, the daemon does this before it publishes again.

## db new-source
  outboxd db new-source --tenant acme-copy

The source is the name that identifies a database in its events, and two files must not share one.
If you copy a file that has published events, the copy publishes nothing until you run this command.
A renamed file does not need a new source, and neither does a copy of an unused template.

## db prune
  outboxd db prune

The daemon prunes continuously. Use this command for a database without a running daemon.

## db uninstall
  outboxd db uninstall                           Show what would be removed and what is kept
  outboxd db uninstall --json                    List every table, index, view, trigger and file
  outboxd db backup before.db
  outboxd db uninstall --yes

## events list
  outboxd events list --status failed
  outboxd events list --status pending --older-than 10m
  outboxd events list --aggregate asset/asset-042 --limit 10
  outboxd events list --type 'order.*' --since 2h
  outboxd events list --webhook billing --status failed
  outboxd events list --json | jq -r '.[].event_id'

## events show
  outboxd events show evt-01K6W3P8Y7
  outboxd events show --seq 42
  outboxd events show evt-01K6W3P8Y7 --webhook billing
  outboxd events show evt-01K6W3P8Y7 --json | jq -r .payload_json

## events tail
  outboxd events tail
  outboxd events tail --data
  outboxd events tail --type 'order.*' --after 42    Resume after the last event that was printed
  outboxd events tail --json | jq .event_type

## events retry
  outboxd events retry evt-01K6W3P8Y7
  outboxd events retry --aggregate asset/asset-042 --dry-run
  outboxd events retry --type 'order.*' --since 1d
  outboxd events retry --all
  outboxd events retry --all --webhook billing

A failed event starts again with no attempts counted. An event that was refused and is waiting for
its next attempt is sent at once. The later events of the same aggregate follow in order.
A scheduled event keeps its time. If there is a stream, use --webhook to retry an event that failed
at a webhook.

## events replay
  outboxd events replay evt-01K6W3P8Y7
  outboxd events replay --type 'order.*' --aggregate order/4711
  outboxd events replay --from 2026-12-01 --to '2026-12-01 08:30' --dry-run
  outboxd events replay --from 2h --subject 'events.asset.>'
  outboxd events replay --from 10m --as-new-msg-id
  outboxd events replay --from 1d --webhook billing

A stream drops a repeated Nats-Msg-Id within its duplicate window, so such events are skipped
unless --as-new-msg-id publishes them as SOURCE:ID:rN. Consumers that deduplicate by ce-id ignore
the replay either way. Replayed events enter the stream after later events of their aggregate.
Without --webhook, the command acts on the stream or, if there is none, on every webhook. A webhook
receives each event under its original webhook-id. You can also replay events from before the
webhook was added.

## events discard
  outboxd events discard evt-01K6W3P8Y7 --reason 'created by a faulty import'
  outboxd events discard --type asset.scrapped --older-than 30d --reason 'no longer consumed'
  outboxd events discard evt-01K6W3P8Y7 --webhook billing
  outboxd events discard --pending --older-than 7d --reason 'the disk is full'

Selectors match failed events, whose payloads are kept in the audit log. With --pending they match
pending events. The audit log keeps only the IDs of pending events, so that their space is freed.
A discarded event is never published. Events that are in flight are skipped, as are events that may
already be in the stream unless you pass --even-if-stored.
With --webhook, only that webhook gives up the event. Without it, the event is deleted for the
stream and all webhooks, so an event that has failed at the stream is skipped while it is pending at
a webhook, unless you pass --even-if-undelivered. A request to a webhook that is already in flight
may still arrive.

## webhook list
  outboxd webhook list
  outboxd webhook list --json | jq '.[] | select(.failed > 0)'

## webhook log
  outboxd webhook log billing
  outboxd webhook log billing --event evt-01K6W3P8Y7    Was it sent, and what was the response?
  outboxd webhook log billing --failed --limit 100 --json

Requests are listed newest first. "evt-1 +99" is a batch of 100 events, and --json has all their
IDs. The daemon keeps the latest requests in memory, and failed ones for longer, so the log is empty
after a restart. Exits with 69 if no daemon is running.

## webhook test
  outboxd webhook test billing
  outboxd webhook test default --database shop.db    Test the webhook of `run --webhook`
  outboxd webhook test slack --data '{"total":150}' --json
  outboxd webhook test search --event evt-01K6W3P8Y7 --dry-run

The sample has the type outboxd.test and a new id. It is built, signed and sent once like a real
event, whatever event_types and filter say. Nothing is stored. No daemon is needed, except for a
webhook that only the daemon knows; the daemon then sends the sample itself.
A stored event must pass event_types and filter. It is sent regardless of its state and of the order
of its aggregate, so check the request with --dry-run first. Likely secrets are shown as ***.
Exits with 0 if the response delivers the event, with 69 after 429, 503 or no response, with 1 after
any other response, and with 78 if a file is unusable.

## webhook remove
  outboxd webhook remove billing --dry-run       Count the events that would be given up
  outboxd webhook remove billing

Delete the webhook from the configuration and reload first, or stop the daemon if it is the only
destination. Until you run this command, retention keeps the events that the webhook has not
received. If the command is interrupted, run it again.

## inbox list
  outboxd inbox list                             List dead letters, and waiting events by reason
  outboxd inbox list --state waiting --type order.paid
  outboxd inbox list --state stored --limit 10

## inbox show
  outboxd inbox show 7
  outboxd inbox show w12                         Show a waiting event

## inbox retry
  outboxd inbox retry 7 8
  outboxd inbox retry --type 'order.paid' --dry-run
  outboxd inbox retry --all
  outboxd inbox retry --state waiting --all

Each message is tried immediately. If it fails again, it remains a dead letter or keeps waiting,
with the new error. A waiting event is retried only after the earlier events of its aggregate.
The state "queued" means that the daemon has yet to post or apply the message.

## inbox replay
  outboxd inbox replay --type 'order.*' --dry-run
  outboxd inbox replay --type 'order.*'                Apply the events that were never applied
  outboxd inbox replay --aggregate order/7 --again     Also repeat those that were
  outboxd inbox replay --all --again                   Rebuild tables that you have emptied
  outboxd inbox replay --cancel

The daemon reads the stream again, and new events wait until it is done.
Stop the daemon while you remove old effects. See docs/consuming/replay.md.

## inbox discard
  outboxd inbox discard 7 --reason 'test message from another team'
  outboxd inbox discard --all --dry-run
  outboxd inbox discard --state waiting --matching 'no such table: old_orders'

## capture add
  outboxd capture add orders --type order
  outboxd capture add order_lines --key order_id,line --type order-line --image both
  outboxd capture add users --exclude phone
  outboxd capture add users --columns name,age   Publish only these columns and the key
  outboxd capture add users --include api_key    Publish a withheld column
  outboxd capture add orders --refresh --skip-unchanged
  outboxd capture add --all                      Capture every eligible table
  outboxd capture add --all --backfill           Also emit events for the existing rows
  outboxd capture add orders --dry-run           Print the triggers without creating them

Columns that look like secrets are withheld until you include or exclude them.

## capture list
  outboxd capture list

## capture refresh
  outboxd capture refresh                        Run after each application migration
  outboxd capture refresh orders

Without table names, captures that cannot be updated are skipped and reported. The exit code is
then 3, or 1 if all were skipped.

## capture backfill
  outboxd capture backfill orders --dry-run      Count the events without creating them
  outboxd capture backfill orders
  outboxd capture backfill orders --as updated
  outboxd capture backfill --all                 Bootstrap a new consumer
  outboxd capture backfill --missed              Catch up the tables that `status` lists

The application can keep writing during a backfill. If it is interrupted, run it again to continue.
With --all, tables that had finished are backfilled again.
With --all or --missed, tables that cannot be backfilled are skipped and reported. The exit code is
then 3, unless the table was dropped.

## capture remove
  outboxd capture remove orders

## copy init
  outboxd copy init shop.db copy.db
  outboxd copy init 'tenants/{tenant}.db' hub.db --source-column tenant
  outboxd copy init shop.db copy.db --alter      After a column's type or a table's key has changed

The command includes `db init`, and reports how the copy's tables differ from the source database's.
Without --alter it only adds tables, columns and indexes, so it is safe to repeat after a migration.
`outboxd run --database copy.db --copy` then fills the tables.

## copy schema
  outboxd copy schema shop.db | sqlite3 copy.db
  outboxd copy schema shop.db --table orders --table customers
  outboxd copy schema north.db --source-column site

The script is safe to run twice. It has no triggers, foreign keys, NOT NULL or CHECK constraints,
and no columns that the captures do not publish.

## copy compare
  outboxd copy compare shop.db copy.db
  outboxd --config hub.toml copy compare north.db --table orders --json

Both databases are only read. The table names and the source column are taken from the handlers in
the copy's configuration, if it has any. The output lists whatever was not compared.

## copy resync
  outboxd copy resync --database shop.db
  outboxd copy resync orders customers

The source database's daemon must be running. Webhooks do not receive the events of a resync. The
application can keep writing during a resync. If the command is interrupted, run it again.

## copy remove
  outboxd copy remove acme --database hub.db --dry-run
  outboxd copy remove acme --database hub.db

A row is kept if another source has also written it.

## copy move
  outboxd copy move acme acme-inc --database hub.db

If the copy already has a later state of a row under the new name, the row under the old name is
removed instead of moved.

## asset get
  outboxd asset get asset-042

## asset create
  outboxd asset create asset-042 --name 'Hydraulic unit A' --material S45C

## asset update
  outboxd asset update asset-042 --expected-version 1 --name 'Hydraulic unit B' --material S45C

## config check
  outboxd --config new.toml config check
  outboxd config check --json | jq '.errors[]'

## config show
  outboxd config show
  outboxd config show --json | jq '.[] | select(.origin != "default")'

## config schema
  outboxd config schema > outboxd.schema.json    Enable completion in an editor

## config default
  outboxd config default > config.toml
"#;

/// Appends the examples to the help of a subcommand and of its own subcommands.
pub(super) fn add(command: Command) -> Command {
    let group = command.get_name().to_owned();
    with_examples(&group, command).mut_subcommands(|sub| with_examples(&format!("{group} {}", sub.get_name()), sub))
}

fn with_examples(name: &str, command: Command) -> Command {
    let matching_section = |section: &'static str| section.strip_prefix(name)?.strip_prefix('\n');
    match EXAMPLES.split("\n## ").find_map(matching_section) {
        Some(text) => command.after_help(format!("Examples:\n{}", text.trim_end())),
        None => command,
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory, Parser};

    use crate::cli::Cli;

    fn leaves<'a>(command: &'a Command, found: &mut Vec<&'a Command>) {
        match command.get_subcommands().next() {
            None => found.push(command),
            Some(_) => command.get_subcommands().for_each(|sub| leaves(sub, found)),
        }
    }

    /// Splits an example like a shell would, up to a pipe, a redirection or the trailing description.
    fn arguments(line: &str) -> Vec<String> {
        let mut words = Vec::new();
        let mut word = String::new();
        let mut quoted = false;
        let mut spaces = 0;
        for c in line.chars().chain([' ']) {
            spaces = if c == ' ' && !quoted { spaces + 1 } else { 0 };
            match c {
                '\'' => quoted = !quoted,
                ' ' if !quoted => {
                    if ["|", ">", "&&"].contains(&word.as_str()) || spaces > 2 {
                        break;
                    }
                    if !word.is_empty() {
                        words.push(std::mem::take(&mut word));
                    }
                }
                c => word.push(c),
            }
        }
        words
    }

    #[test]
    fn every_subcommand_has_examples_that_parse() {
        let root = Cli::command();
        let mut all = vec![&root];
        leaves(&root, &mut all);
        assert!(all.len() > 40, "{}", all.len());
        for command in all {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let lines = help
                .lines()
                .filter_map(|line| line.strip_prefix("  ")?.strip_prefix("sudo ").or(line.strip_prefix("  ")));
            let examples: Vec<&str> = lines.filter(|line| line.starts_with("outboxd ")).collect();
            assert!(!examples.is_empty(), "{} has no example", command.get_name());
            for example in examples {
                let parsed = Cli::try_parse_from(arguments(example));
                assert!(parsed.is_ok(), "{example}\n{}", parsed.err().map(|e| e.to_string()).unwrap_or_default());
            }
        }
    }

    /// clap would break a longer line, and leave its last words on a line of their own.
    #[test]
    fn every_line_fits_in_100_columns() {
        assert_eq!(super::EXAMPLES.lines().find(|line| line.chars().count() > 100), None);
    }

    #[test]
    fn every_example_section_belongs_to_a_subcommand() {
        let root = Cli::command();
        let mut all = Vec::new();
        leaves(&root, &mut all);
        assert_eq!(super::EXAMPLES.matches("\n## ").count(), all.len());
    }
}
