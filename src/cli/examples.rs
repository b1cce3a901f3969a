//! The examples below each verb's `--help`. A test parses every line of them with the definitions of the verbs.

use clap::Command;

pub(super) const OVERVIEW: &str = "\
Examples:
  outboxd demo                                   see how it works, with faults and a proof
  outboxd config default > config.toml           a file to start from
  outboxd db init                                create the tables of outboxd in your database
  outboxd run                                    the daemon
  outboxd status                                 what it does, and what waits
  outboxd doctor                                 what is wrong, and the exact fix
  outboxd events list --status failed            dead letters, with the reason
  outboxd events retry evt-01K6W3P8Y7
  outboxd explain 10077                          what a code means, and what to do

Exit codes: 0 ok, 1 failure, 2 usage, 3 partly, 69 unavailable, 70 internal, 78 configuration
(`outboxd explain CODE` tells more).";

/// The examples of each verb, below its name.
const VERBS: &str = r#"
## run
  outboxd run
  outboxd --config plant-a.toml run --grace 5s

SIGTERM and SIGINT: outboxd finishes what is under way within --grace, and exits with 0. A second
signal ends it at once with 1. Nothing is lost by that.
SIGHUP: what `outboxd reload` does.
Exit 69: no database or no tables yet; 78: a person has to act first.

## status
  outboxd status
  outboxd status --watch
  outboxd status --json | jq .outbox.pending
  outboxd status --check                         the health check of a container

If no daemon runs, the figures come from the database. Exit 0 in every state.
With --check the answer is that of /livez. It fails only where a restart can help: without NATS,
with a full disk or during a pause the daemon is healthy, and `status` says what it waits for.

## maintenance
  outboxd maintenance -- npx prisma migrate deploy
  outboxd maintenance --drop-triggers -- python manage.py migrate

Daemons close the database, COMMAND runs, captures are restored, and rows that changed without an
event get one. The exit code is COMMAND's: 128 plus the signal that ended it, or 126 or 127 if it
cannot be started. If this command is killed, the daemon finishes the work and resumes.

## pause
  outboxd pause --for 30m                        during work on the NATS servers
  outboxd pause

Events are kept and go out in order afterwards. A pause holds for every daemon on the database.
The command returns when nothing goes out any more.

## resume
  outboxd resume

## reload
  outboxd config check && outboxd reload --wait

If anything in the file is wrong, exit 78, and the running configuration stays in force. The same if
a changed key needs a restart; the message names it.

## dashboard
  outboxd dashboard                              the address to open in a browser
  ssh -L 8787:127.0.0.1:8787 plant-a outboxd dashboard     then open the address on this side

Looking needs no key. The key is good for 12 hours or until the daemon ends, and what is done with
it stands in the audit under the name of whoever asked for it.

## token
  outboxd token shop produce                     for a program that sends events
  outboxd token prometheus read                  for one that looks
  TOKEN=$(outboxd token shop produce)            in a script; then curl -H "Authorization: Bearer $TOKEN" ...

produce sends events and changes assets; read sees lists of events, dead letters and changes; operate
reads too, sees payloads, retries, discards and pauses. To take a token back delete its line in the
file of http.tokens.

## audit
  outboxd audit
  outboxd audit --limit 1 --json | jq -r '.[].detail'    the payload of what was discarded last

## verify
  outboxd verify
  outboxd verify --since 24h --json
  outboxd verify --repair                        after a power cut of a NATS server

What the stream's own limits removed is counted apart. A repair touches only rows with a stream
sequence, asks the stream's leader before it calls one missing, and the relay looks once more
before it sends.

## doctor
  outboxd doctor
  sudo outboxd doctor                            sees other programs that have the database open
  outboxd doctor --json | jq '.[] | select(.level != "ok")'

Exit 0 where all is well, 3 with warnings, 1 with a failure. It changes nothing, and works with the
daemon up or down. Checks that read much of the database end after five seconds; `outboxd db check`
reads all of it.

## demo
  outboxd demo
  outboxd demo --fast --keep

Exit 0 only where every event arrived once, in order, byte for byte.

## bench
  outboxd bench drain latency                    about a minute
  outboxd bench drain --server always            a server that syncs each message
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
  outboxd db init                                in the database of the configuration
  outboxd db init shop.db
  outboxd db init --example                      with a table `assets` to play with

It changes no table of yours, and running it again does no harm: it only brings back what is
missing. No other verb creates a file.

## db migrate
  outboxd db migrate --dry-run                   what would be done, and for how long writers wait
  outboxd db migrate
  outboxd db migrate --compat debezium           applications that insert into a table `outbox`

Take a copy first: `outboxd db backup FILE`. All of it is one transaction: on any error the file
is as it was. It also puts missing indexes and triggers of outboxd back.

## db schema
  outboxd db schema > outbox.sql

## db check
  outboxd db check
  outboxd db check --json

Reads the whole file: seconds for each gigabyte. `outboxd doctor` has a quick one.

## db backup
  outboxd db backup /var/backups/app.db

The copy is the database at one moment, opened and checked before it gets its name.
`outboxd db restore` puts it back.

## db restore
  outboxd db restore /var/backups/app.db

Stop the application and outboxd first. The copy is read and stays where it is; the old file is
kept beside the database. Versions go on above those that were published since the copy was made,
and it says how many published events the copy lacks. Without NATS the daemon does that before it
publishes again.

## db prune
  outboxd db prune

The daemon does it all the time; this is for a database whose daemon is down.

## db uninstall
  outboxd db uninstall                           the list; nothing is changed
  outboxd db backup before.db
  outboxd db uninstall --yes

## events list
  outboxd events list --status failed
  outboxd events list --status pending --older-than 10m
  outboxd events list --aggregate asset/asset-042 --limit 10
  outboxd events list --json | jq -r '.[].event_id'

## events show
  outboxd events show evt-01K6W3P8Y7
  outboxd events show evt-01K6W3P8Y7 --json | jq -r .payload_json

## events tail
  outboxd events tail
  outboxd events tail --json | jq .event_type

## events retry
  outboxd events retry evt-01K6W3P8Y7
  outboxd events retry --aggregate asset/asset-042 --dry-run
  outboxd events retry --all

The failed event goes out first, then the later events of its aggregate in their order.

## events replay
  outboxd events replay --from 2026-12-01 --to '2026-12-01 08:30' --dry-run
  outboxd events replay --from 2h --subject 'events.asset.>'
  outboxd events replay --from 10m --as-new-msg-id

Inside of its duplicate window a stream drops a known Nats-Msg-Id: such events are left,
unless --as-new-msg-id sends them as SOURCE:ID:rN. Consumers that dedupe by ce-id ignore
both. Replayed events stand behind later ones of their aggregate.

## events discard
  outboxd events discard evt-01K6W3P8Y7 --reason 'made by a defective import'
  outboxd events discard --type asset.scrapped --older-than 30d --reason 'nobody consumes it'

A discarded event is never sent. An event that is being sent now is not discarded, nor one that
the stream may have already.

## inbox list
  outboxd inbox list                             dead letters, with the reason
  outboxd inbox list --state stored --limit 10

## inbox show
  outboxd inbox show 7

## inbox retry
  outboxd inbox retry 7 8
  outboxd inbox retry --type 'order.paid' --dry-run
  outboxd inbox retry --all

Each is applied at once. If it fails again, it stays in the list with its new reason.

## inbox discard
  outboxd inbox discard 7 --reason 'a test of another team'
  outboxd inbox discard --all --dry-run

## capture add
  outboxd capture add orders --type order
  outboxd capture add order_lines --key order_id,line --type order-line --image both
  outboxd capture add users --exclude password_hash
  outboxd capture add users --columns name,age   only these columns and the key
  outboxd capture add users --include api_key    publish a column that was withheld
  outboxd capture add orders --refresh --skip-unchanged
  outboxd capture add --all                      every table that can be captured
  outboxd capture add orders --dry-run           the triggers as SQL, nothing is changed

Warnings about likely secrets and large values go to standard error.

## capture list
  outboxd capture list

## capture refresh
  outboxd capture refresh                        after every migration of the application
  outboxd capture refresh orders

Without a name, a capture that cannot be updated is skipped, with the reason. The exit code is then 3,
or 1 if all were skipped.

## capture backfill
  outboxd capture backfill orders --dry-run      how many events it would make
  outboxd capture backfill orders
  outboxd capture backfill orders --as updated
  outboxd capture backfill --all                 for a new reader
  outboxd capture backfill --missed              after a migration; `status` names the tables

The application can go on writing. If it is interrupted, run it again: it continues. With --all the
tables that were finished are sent again.
With --all and --missed a table that cannot be backfilled is skipped, with the reason. The exit code
is then 3, unless the table was dropped.

## capture remove
  outboxd capture remove orders

## asset get
  outboxd asset get asset-042

## asset create
  outboxd asset create asset-042 --name 'Hydraulic unit A' --material S45C

## asset update
  outboxd asset update asset-042 --expected-version 1 --name 'Hydraulic unit B' --material S45C

## config check
  outboxd --config new.toml config check

## config show
  outboxd config show
  outboxd config show --json | jq '.[] | select(.origin != "default")'

## config schema
  outboxd config schema > outboxd.schema.json    for the completion of an editor

## config default
  outboxd config default > config.toml
"#;

/// Puts the examples of a verb, and of those under it, below their help.
pub(super) fn add(verb: Command) -> Command {
    let group = verb.get_name().to_owned();
    with_examples(&group, verb).mut_subcommands(|one| with_examples(&format!("{group} {}", one.get_name()), one))
}

fn with_examples(name: &str, verb: Command) -> Command {
    let of_verb = |section: &'static str| section.strip_prefix(name)?.strip_prefix('\n');
    match VERBS.split("\n## ").find_map(of_verb) {
        Some(text) => verb.after_help(format!("Examples:\n{}", text.trim_end())),
        None => verb,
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

    /// The commands of this program in a line as a shell takes it: up to a pipe, a redirection or the remark behind it.
    fn arguments(line: &str) -> Vec<String> {
        let (mut words, mut word, mut quoted, mut blanks) = (Vec::new(), String::new(), false, 0);
        for c in line.chars().chain([' ']) {
            blanks = if c == ' ' && !quoted { blanks + 1 } else { 0 };
            match c {
                '\'' => quoted = !quoted,
                ' ' if !quoted => {
                    if ["|", ">", "&&"].contains(&word.as_str()) || blanks > 2 {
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
    fn every_verb_has_examples_and_each_of_them_parses() {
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

    #[test]
    fn no_examples_are_left_of_a_verb_that_is_gone() {
        let (root, mut all) = (Cli::command(), Vec::new());
        leaves(&root, &mut all);
        assert_eq!(super::VERBS.matches("\n## ").count(), all.len());
    }
}
