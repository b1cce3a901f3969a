# Print an optspec for argparse to handle cmd's options that are independent of any subcommand.
function __fish_outboxd_global_optspecs
    string join \n config= database= tenant= h/help V/version
end

function __fish_outboxd_needs_command
    # Figure out if the current invocation already has a command.
    set -l cmd (commandline -opc)
    set -e cmd[1]
    argparse -s (__fish_outboxd_global_optspecs) -- $cmd 2>/dev/null
    or return
    if set -q argv[1]
        # Also print the command, so this can be used to figure out what it is.
        echo $argv[1]
        return 1
    end
    return 0
end

function __fish_outboxd_using_subcommand
    set -l cmd (__fish_outboxd_needs_command)
    test -z "$cmd"
    and return 1
    contains -- $cmd[1] $argv
end

complete -c outboxd -n "__fish_outboxd_needs_command" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_needs_command" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_needs_command" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_needs_command" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_needs_command" -s V -l version -d 'Print version'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "run" -d 'Run the daemon, which delivers the outbox\'s events and consumes into the inbox'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "dev" -d 'Set up a database for development, deliver to a webhook or a private nats-server, and print each event'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "status" -d 'Show the state of the daemon, its destinations, the outbox and the inbox'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "tenants" -d 'List the tenants with their state and backlog, worst first, or remove one'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "db" -d 'Initialize, migrate, check, back up and restore the database'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "events" -d 'Inspect, retry, replay and discard outbox events'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "webhook" -d 'Inspect and remove webhooks'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "inbox" -d 'Inspect, retry and discard inbound dead letters'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "capture" -d 'Capture changes to a table as events, using triggers'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "copy" -d 'Create and check copies of captured tables in another database'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "maintenance" -d 'Run a migration while daemons have the database closed, then emit events for changed rows'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "asset" -d 'Manage the example `assets` table, writing each row and its event in one transaction'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "pause" -d 'Pause publishing; the pause survives restarts'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "resume" -d 'Resume publishing'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "reload" -d 'Reload the daemon\'s configuration, like SIGHUP, and print the result'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "dashboard" -d 'Print the dashboard URL, with a key that allows retrying, discarding and pausing'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "token" -d 'Create and print a token for the HTTP API'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "audit" -d 'Show the audit log of operator actions, newest first'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "verify" -d 'Check that the NATS stream contains every published event'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "erase" -d 'Remove the data of aggregates from the database and the stream'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "doctor" -d 'Diagnose the configuration, database, destinations and daemon, and suggest fixes'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "config" -d 'Validate and inspect the configuration'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "demo" -d 'Run a local demo with crashes and outages, and verify that no event is lost'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "bench" -d 'Benchmark throughput and latency on this machine against raw SQLite and NATS'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "explain" -d 'Explain an exit code, a JetStream error code or an alert'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "completions" -d 'Print a shell completion script'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "man" -d 'Write the manual pages to a directory'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "version" -d 'Print the versions of outboxd and SQLite'
complete -c outboxd -n "__fish_outboxd_needs_command" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand run" -l grace -d 'Maximum time for a graceful shutdown after SIGTERM or SIGINT' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand run" -l webhook -d 'Post events to this URL as the webhook `default`, without NATS unless nats.enabled is set' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand run" -l webhook-secret-file -d 'Sign the requests of --webhook with the secret in this file' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand run" -l capture-from -d 'Capture tables of this file from outside; the outbox is then in --database, by default outboxd.db' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand run" -l capture -d 'Capture this table, or those that match a pattern with *; can be repeated' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand run" -l source-column -d 'With --copy, merge several sources, and write the source of each row to this column' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand run" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand run" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand run" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand run" -l copy -d 'Apply the captured changes in the stream to this database\'s tables of the same names'
complete -c outboxd -n "__fish_outboxd_using_subcommand run" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand dev" -l capture -d 'Capture this table, unless it is already captured; can be repeated' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand dev" -l capture-from -d 'Capture the tables of this file from outside; the outbox is then in --database, by default outboxd.db' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand dev" -l webhook -d 'Post events to this URL instead of starting a nats-server' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand dev" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand dev" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand dev" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand dev" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand status" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand status" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand status" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand status" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand status" -l watch -d 'Refresh every two seconds until interrupted'
complete -c outboxd -n "__fish_outboxd_using_subcommand status" -l check -d 'Print one line for health checks; exit with 69 if the daemon does not respond or is stuck'
complete -c outboxd -n "__fish_outboxd_using_subcommand status" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and not __fish_seen_subcommand_from list remove help" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and not __fish_seen_subcommand_from list remove help" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and not __fish_seen_subcommand_from list remove help" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and not __fish_seen_subcommand_from list remove help" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and not __fish_seen_subcommand_from list remove help" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and not __fish_seen_subcommand_from list remove help" -f -a "list" -d 'List the tenants; the same as without a subcommand'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and not __fish_seen_subcommand_from list remove help" -f -a "remove" -d 'Wait until a tenant\'s events are delivered, then delete its database and the files beside it'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and not __fish_seen_subcommand_from list remove help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from list" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from list" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from list" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from list" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from list" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from remove" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from remove" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from remove" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from remove" -l yes -d 'Do not ask for confirmation'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from remove" -l force -d 'Remove the file even if it has undelivered events or is damaged'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from remove" -l dry-run -d 'Show what would be done without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from remove" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from remove" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from help" -f -a "list" -d 'List the tenants; the same as without a subcommand'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from help" -f -a "remove" -d 'Wait until a tenant\'s events are delivered, then delete its database and the files beside it'
complete -c outboxd -n "__fish_outboxd_using_subcommand tenants; and __fish_seen_subcommand_from help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -f -a "init" -d 'Create outboxd\'s tables, and the database file if it does not exist'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -f -a "migrate" -d 'Upgrade outboxd\'s tables, or take over an existing (classic) outbox table'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -f -a "schema" -d 'Print the schema as SQL, for use in your own migrations'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -f -a "check" -d 'Check the database\'s integrity, tables, triggers and indexes; exit with 1 on failure'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -f -a "backup" -d 'Back up the database while it is in use'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -f -a "restore" -d 'Restore the database from a backup, and advance aggregate versions past those already published'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -f -a "new-source" -d 'Give a tenant a source of its own, if its file is held because it is a copy of another tenant\'s'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -f -a "prune" -d 'Remove old rows now, according to the [retention] settings'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -f -a "uninstall" -d 'List outboxd\'s objects in the database, and remove them with --yes'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and not __fish_seen_subcommand_from init migrate schema check backup restore new-source prune uninstall help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from init" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from init" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from init" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from init" -l example -d 'Also create the example table `assets`'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from init" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from init" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from migrate" -l failed -d 'With `hold`, existing failed rows block the later events of their aggregate; by default they do not' -r -f -a "hold\t''"
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from migrate" -l compat -d 'With `debezium`, add a view `outbox` that accepts inserts in Debezium\'s layout' -r -f -a "debezium\t''"
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from migrate" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from migrate" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from migrate" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from migrate" -l dry-run -d 'Show the plan, dependent objects, unusual rows and estimated lock time without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from migrate" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from migrate" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from schema" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from schema" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from schema" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from schema" -l for-migration -d 'Print SQL that runs inside a migration\'s transaction, any number of times'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from schema" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from check" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from check" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from check" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from check" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from check" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from backup" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from backup" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from backup" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from backup" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from backup" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from restore" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from restore" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from restore" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from restore" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from restore" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from new-source" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from new-source" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from new-source" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from new-source" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from new-source" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from prune" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from prune" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from prune" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from prune" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from prune" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from uninstall" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from uninstall" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from uninstall" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from uninstall" -l yes -d 'Remove the listed objects'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from uninstall" -l force -d 'Remove them even if there are unpublished events'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from uninstall" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from uninstall" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from help" -f -a "init" -d 'Create outboxd\'s tables, and the database file if it does not exist'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from help" -f -a "migrate" -d 'Upgrade outboxd\'s tables, or take over an existing (classic) outbox table'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from help" -f -a "schema" -d 'Print the schema as SQL, for use in your own migrations'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from help" -f -a "check" -d 'Check the database\'s integrity, tables, triggers and indexes; exit with 1 on failure'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from help" -f -a "backup" -d 'Back up the database while it is in use'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from help" -f -a "restore" -d 'Restore the database from a backup, and advance aggregate versions past those already published'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from help" -f -a "new-source" -d 'Give a tenant a source of its own, if its file is held because it is a copy of another tenant\'s'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from help" -f -a "prune" -d 'Remove old rows now, according to the [retention] settings'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from help" -f -a "uninstall" -d 'List outboxd\'s objects in the database, and remove them with --yes'
complete -c outboxd -n "__fish_outboxd_using_subcommand db; and __fish_seen_subcommand_from help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and not __fish_seen_subcommand_from list show tail retry replay discard help" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and not __fish_seen_subcommand_from list show tail retry replay discard help" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and not __fish_seen_subcommand_from list show tail retry replay discard help" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and not __fish_seen_subcommand_from list show tail retry replay discard help" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and not __fish_seen_subcommand_from list show tail retry replay discard help" -f -a "list" -d 'List events, newest first (oldest first for pending and failed events)'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and not __fish_seen_subcommand_from list show tail retry replay discard help" -f -a "show" -d 'Show all details of an event'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and not __fish_seen_subcommand_from list show tail retry replay discard help" -f -a "tail" -d 'Print new events as they are committed, until interrupted'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and not __fish_seen_subcommand_from list show tail retry replay discard help" -f -a "retry" -d 'Retry failed events, and make events that wait for a retry due now'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and not __fish_seen_subcommand_from list show tail retry replay discard help" -f -a "replay" -d 'Send published events again; they arrive after later events of their aggregate'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and not __fish_seen_subcommand_from list show tail retry replay discard help" -f -a "discard" -d 'Remove failed or pending events, and record them in the audit log'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and not __fish_seen_subcommand_from list show tail retry replay discard help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l status -d 'Only list events with this status' -r -f -a "pending\t''
published\t''
failed\t''
retrying\t'Pending events that were refused and wait for a retry'"
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l limit -d 'Maximum number of events to show' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l aggregate -d 'Events of this aggregate, such as asset/asset-042' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l type -d 'Events of this type, in which * stands for any text, such as \'order.*\'; can be repeated' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l subject -d 'Events whose NATS subject matches, such as \'events.asset.>\'' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l webhook -d 'Work on this webhook only, with the status that events have there' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l from -l since -d 'Events created at or after TIME: a UTC timestamp, an age such as 2h, or a date (start of the day, UTC)' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l to -d 'Events created at or before TIME: as for --from, but a date means the end of the day' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l older-than -d 'Events older than this, such as 1h' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -l all -d 'All events that the command is for'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from list" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from show" -l seq -d 'Show the event with this number, as `events list` and `events tail` print it' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from show" -l webhook -d 'Show the status, attempts and error at this webhook' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from show" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from show" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from show" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from show" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from show" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from tail" -l after -d 'Start after the event with this number instead of the newest; 0 prints all events' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from tail" -l aggregate -d 'Events of this aggregate, such as asset/asset-042' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from tail" -l type -d 'Events of this type, in which * stands for any text, such as \'order.*\'; can be repeated' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from tail" -l subject -d 'Events whose NATS subject matches, such as \'events.asset.>\'' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from tail" -l webhook -d 'Work on this webhook only, with the status that events have there' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from tail" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from tail" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from tail" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from tail" -l data -d 'Also print each event\'s data; long data is shortened, except with --json'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from tail" -l json -d 'Print one JSON object per line'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from tail" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -l aggregate -d 'Events of this aggregate, such as asset/asset-042' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -l type -d 'Events of this type, in which * stands for any text, such as \'order.*\'; can be repeated' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -l subject -d 'Events whose NATS subject matches, such as \'events.asset.>\'' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -l webhook -d 'Work on this webhook only, with the status that events have there' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -l from -l since -d 'Events created at or after TIME: a UTC timestamp, an age such as 2h, or a date (start of the day, UTC)' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -l to -d 'Events created at or before TIME: as for --from, but a date means the end of the day' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -l older-than -d 'Events older than this, such as 1h' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -l dry-run -d 'Show what would be done without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -l all -d 'All events that the command is for'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from retry" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l aggregate -d 'Events of this aggregate, such as asset/asset-042' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l type -d 'Events of this type, in which * stands for any text, such as \'order.*\'; can be repeated' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l subject -d 'Events whose NATS subject matches, such as \'events.asset.>\'' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l webhook -d 'Work on this webhook only, with the status that events have there' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l from -l since -d 'Events created at or after TIME: a UTC timestamp, an age such as 2h, or a date (start of the day, UTC)' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l to -d 'Events created at or before TIME: as for --from, but a date means the end of the day' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l older-than -d 'Events older than this, such as 1h' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l as-new-msg-id -d 'Use a new Nats-Msg-Id to bypass a stream\'s duplicate window; ce-id is unchanged'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l dry-run -d 'Show what would be done without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -l all -d 'All events that the command is for'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from replay" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l reason -d 'Reason for the audit log; optional for failed events given by ID' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l aggregate -d 'Events of this aggregate, such as asset/asset-042' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l type -d 'Events of this type, in which * stands for any text, such as \'order.*\'; can be repeated' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l subject -d 'Events whose NATS subject matches, such as \'events.asset.>\'' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l webhook -d 'Work on this webhook only, with the status that events have there' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l from -l since -d 'Events created at or after TIME: a UTC timestamp, an age such as 2h, or a date (start of the day, UTC)' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l to -d 'Events created at or before TIME: as for --from, but a date means the end of the day' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l older-than -d 'Events older than this, such as 1h' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l pending -d 'Select pending events instead of failed ones, including scheduled ones; their payloads are not kept'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l even-if-stored -d 'Also discard events that are or may be in the stream, to free their ID or version'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l dry-run -d 'Show what would be done without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -l all -d 'All events that the command is for'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from discard" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from help" -f -a "list" -d 'List events, newest first (oldest first for pending and failed events)'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from help" -f -a "show" -d 'Show all details of an event'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from help" -f -a "tail" -d 'Print new events as they are committed, until interrupted'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from help" -f -a "retry" -d 'Retry failed events, and make events that wait for a retry due now'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from help" -f -a "replay" -d 'Send published events again; they arrive after later events of their aggregate'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from help" -f -a "discard" -d 'Remove failed or pending events, and record them in the audit log'
complete -c outboxd -n "__fish_outboxd_using_subcommand events; and __fish_seen_subcommand_from help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and not __fish_seen_subcommand_from list log test remove help" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and not __fish_seen_subcommand_from list log test remove help" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and not __fish_seen_subcommand_from list log test remove help" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and not __fish_seen_subcommand_from list log test remove help" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and not __fish_seen_subcommand_from list log test remove help" -f -a "list" -d 'List the webhooks with their state, backlog and last error'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and not __fish_seen_subcommand_from list log test remove help" -f -a "log" -d 'Show a webhook\'s latest requests and their responses'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and not __fish_seen_subcommand_from list log test remove help" -f -a "test" -d 'Send a sample or a stored event to a webhook, and explain the response'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and not __fish_seen_subcommand_from list log test remove help" -f -a "remove" -d 'Remove a webhook that is no longer configured, and give up the events that it has not received'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and not __fish_seen_subcommand_from list log test remove help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from list" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from list" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from list" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from list" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from list" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from log" -l event -d 'Only the requests with this event' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from log" -l limit -d 'Maximum number of requests' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from log" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from log" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from log" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from log" -l failed -d 'Only the requests that did not deliver their events'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from log" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from log" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from test" -l data -d 'Data of the sample event, as a JSON object' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from test" -l event -d 'Use this stored event instead of a sample' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from test" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from test" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from test" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from test" -l dry-run -d 'Print the request instead of sending it'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from test" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from test" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from remove" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from remove" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from remove" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from remove" -l dry-run -d 'Show what would be done without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from remove" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from remove" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from help" -f -a "list" -d 'List the webhooks with their state, backlog and last error'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from help" -f -a "log" -d 'Show a webhook\'s latest requests and their responses'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from help" -f -a "test" -d 'Send a sample or a stored event to a webhook, and explain the response'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from help" -f -a "remove" -d 'Remove a webhook that is no longer configured, and give up the events that it has not received'
complete -c outboxd -n "__fish_outboxd_using_subcommand webhook; and __fish_seen_subcommand_from help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and not __fish_seen_subcommand_from list show retry discard help" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and not __fish_seen_subcommand_from list show retry discard help" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and not __fish_seen_subcommand_from list show retry discard help" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and not __fish_seen_subcommand_from list show retry discard help" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and not __fish_seen_subcommand_from list show retry discard help" -f -a "list" -d 'List dead letters and waiting events, or the inbound messages in one state, oldest first'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and not __fish_seen_subcommand_from list show retry discard help" -f -a "show" -d 'Show all details of a message'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and not __fish_seen_subcommand_from list show retry discard help" -f -a "retry" -d 'Run the handlers of dead letters or waiting events again'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and not __fish_seen_subcommand_from list show retry discard help" -f -a "discard" -d 'Remove dead letters or waiting events, keeping them in the audit log'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and not __fish_seen_subcommand_from list show retry discard help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from list" -l state -d 'Only list messages in this state. Without it, JSON output has only the dead letters' -r -f -a "dead\t''
stored\t''
done\t''
waiting\t''"
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from list" -l type -d 'Select the messages of this event type, in which * stands for any text' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from list" -l matching -d 'Select the messages whose reason contains this text' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from list" -l limit -d 'Maximum number of messages to show' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from list" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from list" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from list" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from list" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from list" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from show" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from show" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from show" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from show" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from show" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from retry" -l state -d 'Select among the dead letters, which is the default, or among the waiting events' -r -f -a "dead\t''
waiting\t''"
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from retry" -l type -d 'Select the messages of this event type, in which * stands for any text' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from retry" -l matching -d 'Select the messages whose reason contains this text' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from retry" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from retry" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from retry" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from retry" -l all -d 'Select all messages in that state'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from retry" -l dry-run -d 'Show what would be done without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from retry" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from retry" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from discard" -l state -d 'Select among the dead letters, which is the default, or among the waiting events' -r -f -a "dead\t''
waiting\t''"
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from discard" -l type -d 'Select the messages of this event type, in which * stands for any text' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from discard" -l matching -d 'Select the messages whose reason contains this text' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from discard" -l reason -d 'Reason for the audit log' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from discard" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from discard" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from discard" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from discard" -l all -d 'Select all messages in that state'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from discard" -l dry-run -d 'Show what would be done without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from discard" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from discard" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from help" -f -a "list" -d 'List dead letters and waiting events, or the inbound messages in one state, oldest first'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from help" -f -a "show" -d 'Show all details of a message'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from help" -f -a "retry" -d 'Run the handlers of dead letters or waiting events again'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from help" -f -a "discard" -d 'Remove dead letters or waiting events, keeping them in the audit log'
complete -c outboxd -n "__fish_outboxd_using_subcommand inbox; and __fish_seen_subcommand_from help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and not __fish_seen_subcommand_from add list refresh backfill remove help" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and not __fish_seen_subcommand_from add list refresh backfill remove help" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and not __fish_seen_subcommand_from add list refresh backfill remove help" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and not __fish_seen_subcommand_from add list refresh backfill remove help" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and not __fish_seen_subcommand_from add list refresh backfill remove help" -f -a "add" -d 'Capture a table\'s changes as TYPE.created, TYPE.updated and TYPE.deleted events'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and not __fish_seen_subcommand_from add list refresh backfill remove help" -f -a "list" -d 'List the captured tables and whether their triggers are up to date'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and not __fish_seen_subcommand_from add list refresh backfill remove help" -f -a "refresh" -d 'Update the triggers of captured tables after a schema change'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and not __fish_seen_subcommand_from add list refresh backfill remove help" -f -a "backfill" -d 'Emit an event for every row of a captured table, for consumers that are new or missed changes'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and not __fish_seen_subcommand_from add list refresh backfill remove help" -f -a "remove" -d 'Stop capturing a table; drop its triggers but keep its version counters'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and not __fish_seen_subcommand_from add list refresh backfill remove help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l key -d 'Columns that identify a row; they need a unique constraint [default: the primary key]' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l type -d 'Aggregate type, also used as the event type prefix [default: the table name]' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l image -d 'Event contents: the row after the change, the row before and after, or only its key [default: after]' -r -f -a "after\t''
both\t''
key\t''"
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l exclude -d 'Columns to omit from events; replaces the list of an existing capture' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l columns -d 'Publish only these columns and the key, even if columns are added later' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l include -d 'Publish columns that are withheld, excluded or not listed in --columns; implies --refresh' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l inbound -d 'Also capture changes made by the inbox; off by default, so that two nodes do not echo each other\'s events' -r -f -a "true\t''
false\t''"
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l all -d 'Capture all application tables, skipping and reporting those that cannot be captured'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l backfill -d 'Also emit events for the existing rows, unless a backfill has already done so'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l all-columns -d 'Remove the --columns restriction from an existing capture'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l follow -d 'Automatically publish added columns (except likely secrets) and the new names of renamed columns (default)'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l no-follow -d 'Publish added columns and new names only after `capture refresh`'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l skip-unchanged -d 'Emit no event for an UPDATE that changes no published column'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l no-skip-unchanged -d 'Emit an event for every updated row (default)'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l by-name -d 'Look up columns by name, so that one migration can rename a column and then drop it; events omit a renamed column until the capture is refreshed (default for PocketBase databases)'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l no-by-name -d 'Keep reading a column after it is renamed (default for other databases)'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l refresh -d 'Modify an existing capture; options that are not given keep their values'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l dry-run -d 'Show what would be done without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from add" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from list" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from list" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from list" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from list" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from list" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from refresh" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from refresh" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from refresh" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from refresh" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from refresh" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from backfill" -l as -d 'Emit TYPE.snapshot, or TYPE.updated for consumers that do not handle snapshots' -r -f -a "snapshot\t''
updated\t''"
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from backfill" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from backfill" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from backfill" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from backfill" -l all -d 'Backfill all captured tables'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from backfill" -l missed -d 'Backfill the tables that may have had missing or incomplete events since their last backfill'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from backfill" -l dry-run -d 'Show what would be done without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from backfill" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from backfill" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from remove" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from remove" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from remove" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from remove" -l forget-versions -d 'Also remove the version counters; a later capture restarts at version 1, and consumers may ignore its events as stale'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from remove" -l dry-run -d 'Show what would be done without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from remove" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from remove" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from help" -f -a "add" -d 'Capture a table\'s changes as TYPE.created, TYPE.updated and TYPE.deleted events'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from help" -f -a "list" -d 'List the captured tables and whether their triggers are up to date'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from help" -f -a "refresh" -d 'Update the triggers of captured tables after a schema change'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from help" -f -a "backfill" -d 'Emit an event for every row of a captured table, for consumers that are new or missed changes'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from help" -f -a "remove" -d 'Stop capturing a table; drop its triggers but keep its version counters'
complete -c outboxd -n "__fish_outboxd_using_subcommand capture; and __fish_seen_subcommand_from help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and not __fish_seen_subcommand_from init schema compare resync remove move help" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and not __fish_seen_subcommand_from init schema compare resync remove move help" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and not __fish_seen_subcommand_from init schema compare resync remove move help" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and not __fish_seen_subcommand_from init schema compare resync remove move help" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and not __fish_seen_subcommand_from init schema compare resync remove move help" -f -a "init" -d 'Create a database for a copy of the captured tables, or add the tables, columns and indexes that it lacks'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and not __fish_seen_subcommand_from init schema compare resync remove move help" -f -a "schema" -d 'Print the SQL that creates the tables of a copy'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and not __fish_seen_subcommand_from init schema compare resync remove move help" -f -a "compare" -d 'Compare a copy with its source, in value and storage type; exit with 3 if they differ'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and not __fish_seen_subcommand_from init schema compare resync remove move help" -f -a "resync" -d 'At the source: make every copy equal, by sending all rows and removing the copies\' extra ones'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and not __fish_seen_subcommand_from init schema compare resync remove move help" -f -a "remove" -d 'At the copy: remove the rows of a source or tenant, and forget it'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and not __fish_seen_subcommand_from init schema compare resync remove move help" -f -a "move" -d 'At the copy: move the rows of a renamed tenant to its new name'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and not __fish_seen_subcommand_from init schema compare resync remove move help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from init" -l table -d 'Only this captured table; may be repeated' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from init" -l source-column -d 'Column that names the source of each row, in a copy that merges several sources' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from init" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from init" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from init" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from init" -l alter -d 'Also rebuild the tables whose columns, key or unique indexes differ, and make SOURCE their only source'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from init" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from init" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from schema" -l table -d 'Only this captured table; may be repeated' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from schema" -l source-column -d 'Column that names the source of each row, in a copy that merges several sources' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from schema" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from schema" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from schema" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from schema" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from compare" -l table -d 'Only this captured table; may be repeated' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from compare" -l source-column -d 'Column that names the source of each row, in a copy that merges several sources' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from compare" -l source-name -d 'Value of the source column for this source [default: the tenant or source that is stored in SOURCE]' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from compare" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from compare" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from compare" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from compare" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from compare" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from resync" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from resync" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from resync" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from resync" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from resync" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from remove" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from remove" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from remove" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from remove" -l dry-run -d 'Show what would be done without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from remove" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from remove" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from move" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from move" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from move" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from move" -l dry-run -d 'Show what would be done without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from move" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from move" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from help" -f -a "init" -d 'Create a database for a copy of the captured tables, or add the tables, columns and indexes that it lacks'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from help" -f -a "schema" -d 'Print the SQL that creates the tables of a copy'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from help" -f -a "compare" -d 'Compare a copy with its source, in value and storage type; exit with 3 if they differ'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from help" -f -a "resync" -d 'At the source: make every copy equal, by sending all rows and removing the copies\' extra ones'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from help" -f -a "remove" -d 'At the copy: remove the rows of a source or tenant, and forget it'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from help" -f -a "move" -d 'At the copy: move the rows of a renamed tenant to its new name'
complete -c outboxd -n "__fish_outboxd_using_subcommand copy; and __fish_seen_subcommand_from help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand maintenance" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand maintenance" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand maintenance" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand maintenance" -l drop-triggers -d 'Remove the capture triggers while COMMAND runs, for statements that fail with them'
complete -c outboxd -n "__fish_outboxd_using_subcommand maintenance" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and not __fish_seen_subcommand_from get create update help" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and not __fish_seen_subcommand_from get create update help" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and not __fish_seen_subcommand_from get create update help" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and not __fish_seen_subcommand_from get create update help" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and not __fish_seen_subcommand_from get create update help" -f -a "get" -d 'Show an asset'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and not __fish_seen_subcommand_from get create update help" -f -a "create" -d 'Create an asset and emit asset.created'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and not __fish_seen_subcommand_from get create update help" -f -a "update" -d 'Update an asset and emit asset.updated'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and not __fish_seen_subcommand_from get create update help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from get" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from get" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from get" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from get" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from get" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from create" -l name -d 'Name of the asset' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from create" -l material -d 'Material of the asset' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from create" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from create" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from create" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from create" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from create" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from update" -l expected-version -d 'Fail without writing anything unless the asset is at this version' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from update" -l name -d 'New name' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from update" -l material -d 'New material' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from update" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from update" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from update" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from update" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from update" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from help" -f -a "get" -d 'Show an asset'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from help" -f -a "create" -d 'Create an asset and emit asset.created'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from help" -f -a "update" -d 'Update an asset and emit asset.updated'
complete -c outboxd -n "__fish_outboxd_using_subcommand asset; and __fish_seen_subcommand_from help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand pause" -l for -d 'Resume automatically after this time, such as 30m' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand pause" -l webhook -d 'Pause only this webhook' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand pause" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand pause" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand pause" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand pause" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand pause" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand resume" -l webhook -d 'End the pause of this webhook instead of the global pause' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand resume" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand resume" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand resume" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand resume" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand resume" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand reload" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand reload" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand reload" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand reload" -l wait -d 'Accepted for compatibility; reload always waits for the result'
complete -c outboxd -n "__fish_outboxd_using_subcommand reload" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand reload" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand dashboard" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand dashboard" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand dashboard" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand dashboard" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand dashboard" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand token" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand token" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand token" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand token" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand token" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand audit" -l limit -d 'Maximum number of entries to show' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand audit" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand audit" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand audit" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand audit" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand audit" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand verify" -l since -d 'Only check events published since TIME: a date, a UTC timestamp, or an age such as 24h' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand verify" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand verify" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand verify" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand verify" -l repair -d 'Republish missing events and correct rows with a wrong stream sequence'
complete -c outboxd -n "__fish_outboxd_using_subcommand verify" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand verify" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand erase" -l aggregate -d 'Aggregate to erase, such as users/42; can be repeated' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand erase" -l reason -d 'Reason for the audit log, which must not repeat the data' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand erase" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand erase" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand erase" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand erase" -l yes -d 'Do not ask for confirmation'
complete -c outboxd -n "__fish_outboxd_using_subcommand erase" -l force -d 'Also erase events that a destination or a durable consumer has not received; it then never gets them'
complete -c outboxd -n "__fish_outboxd_using_subcommand erase" -l dry-run -d 'Show what would be done without changing anything'
complete -c outboxd -n "__fish_outboxd_using_subcommand erase" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand erase" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand doctor" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand doctor" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand doctor" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand doctor" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand doctor" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and not __fish_seen_subcommand_from check show schema default help" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and not __fish_seen_subcommand_from check show schema default help" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and not __fish_seen_subcommand_from check show schema default help" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and not __fish_seen_subcommand_from check show schema default help" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and not __fish_seen_subcommand_from check show schema default help" -f -a "check" -d 'Validate the configuration and print each problem; exit with 78 if it is invalid'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and not __fish_seen_subcommand_from check show schema default help" -f -a "show" -d 'Print the effective values and their origins, with secrets masked'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and not __fish_seen_subcommand_from check show schema default help" -f -a "schema" -d 'Print the JSON Schema of the configuration file'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and not __fish_seen_subcommand_from check show schema default help" -f -a "default" -d 'Print a configuration file with every key, its default and its description'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and not __fish_seen_subcommand_from check show schema default help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from check" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from check" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from check" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from check" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from check" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from show" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from show" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from show" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from show" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from show" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from schema" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from schema" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from schema" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from schema" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from default" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from default" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from default" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from default" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from help" -f -a "check" -d 'Validate the configuration and print each problem; exit with 78 if it is invalid'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from help" -f -a "show" -d 'Print the effective values and their origins, with secrets masked'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from help" -f -a "schema" -d 'Print the JSON Schema of the configuration file'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from help" -f -a "default" -d 'Print a configuration file with every key, its default and its description'
complete -c outboxd -n "__fish_outboxd_using_subcommand config; and __fish_seen_subcommand_from help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand demo" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand demo" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand demo" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand demo" -l fast -d 'Use fewer events and shorter outages'
complete -c outboxd -n "__fish_outboxd_using_subcommand demo" -l keep -d 'Keep the directory with the databases, configuration files and logs'
complete -c outboxd -n "__fish_outboxd_using_subcommand demo" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l server -d 'Durability setting of the NATS servers' -r -f -a "default\t'One server that syncs every two minutes'
always\t'One server with `sync_interval: always`'
r3\t'A cluster of three servers with three replicas'"
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l events -d 'Number of events in the backlog' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l rounds -d 'Number of times to repeat each benchmark' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l duration -d 'Duration of the latency, trickle, impact, idle, webhook, tenant and capture benchmarks' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l published -d 'Published rows in the history of `flatness` and `erase`, and rows that `retention` removes' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l failed -d 'Failed rows in the history of `flatness`, each in its own aggregate' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l backoff -d 'Rows in backoff in the history of `flatness`, each in its own aggregate' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l pending -d 'Small pending rows for `memory`, `webhook` and `tenants`, and rows that `capture` compares and `inbox` resyncs' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l files -d 'Largest number of idle files in `tenants`, which needs about 200 KB of disk space for each' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l wakes -d 'Number of times that `tenants` wakes an idle file' -r
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand bench" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c outboxd -n "__fish_outboxd_using_subcommand explain" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand explain" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand explain" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand explain" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand explain" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand completions" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand completions" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand completions" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand completions" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand man" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand man" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand man" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand man" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand version" -l config -d 'Configuration file [default: $OUTBOXD_CONFIG, /etc/outboxd/config.toml or ./config.toml]' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand version" -l database -d 'Database file, or a pattern such as \'tenants/{tenant}.db\'; overrides database.path and makes the configuration file optional' -r -F
complete -c outboxd -n "__fish_outboxd_using_subcommand version" -l tenant -d 'Work on this tenant\'s file, if the database path contains {tenant}' -r -f
complete -c outboxd -n "__fish_outboxd_using_subcommand version" -l json -d 'Print JSON (see docs/reference/json.md)'
complete -c outboxd -n "__fish_outboxd_using_subcommand version" -s h -l help -d 'Print help'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "run" -d 'Run the daemon, which delivers the outbox\'s events and consumes into the inbox'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "dev" -d 'Set up a database for development, deliver to a webhook or a private nats-server, and print each event'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "status" -d 'Show the state of the daemon, its destinations, the outbox and the inbox'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "tenants" -d 'List the tenants with their state and backlog, worst first, or remove one'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "db" -d 'Initialize, migrate, check, back up and restore the database'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "events" -d 'Inspect, retry, replay and discard outbox events'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "webhook" -d 'Inspect and remove webhooks'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "inbox" -d 'Inspect, retry and discard inbound dead letters'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "capture" -d 'Capture changes to a table as events, using triggers'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "copy" -d 'Create and check copies of captured tables in another database'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "maintenance" -d 'Run a migration while daemons have the database closed, then emit events for changed rows'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "asset" -d 'Manage the example `assets` table, writing each row and its event in one transaction'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "pause" -d 'Pause publishing; the pause survives restarts'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "resume" -d 'Resume publishing'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "reload" -d 'Reload the daemon\'s configuration, like SIGHUP, and print the result'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "dashboard" -d 'Print the dashboard URL, with a key that allows retrying, discarding and pausing'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "token" -d 'Create and print a token for the HTTP API'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "audit" -d 'Show the audit log of operator actions, newest first'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "verify" -d 'Check that the NATS stream contains every published event'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "erase" -d 'Remove the data of aggregates from the database and the stream'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "doctor" -d 'Diagnose the configuration, database, destinations and daemon, and suggest fixes'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "config" -d 'Validate and inspect the configuration'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "demo" -d 'Run a local demo with crashes and outages, and verify that no event is lost'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "bench" -d 'Benchmark throughput and latency on this machine against raw SQLite and NATS'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "explain" -d 'Explain an exit code, a JetStream error code or an alert'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "completions" -d 'Print a shell completion script'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "man" -d 'Write the manual pages to a directory'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "version" -d 'Print the versions of outboxd and SQLite'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and not __fish_seen_subcommand_from run dev status tenants db events webhook inbox capture copy maintenance asset pause resume reload dashboard token audit verify erase doctor config demo bench explain completions man version help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from tenants" -f -a "list" -d 'List the tenants; the same as without a subcommand'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from tenants" -f -a "remove" -d 'Wait until a tenant\'s events are delivered, then delete its database and the files beside it'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from db" -f -a "init" -d 'Create outboxd\'s tables, and the database file if it does not exist'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from db" -f -a "migrate" -d 'Upgrade outboxd\'s tables, or take over an existing (classic) outbox table'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from db" -f -a "schema" -d 'Print the schema as SQL, for use in your own migrations'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from db" -f -a "check" -d 'Check the database\'s integrity, tables, triggers and indexes; exit with 1 on failure'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from db" -f -a "backup" -d 'Back up the database while it is in use'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from db" -f -a "restore" -d 'Restore the database from a backup, and advance aggregate versions past those already published'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from db" -f -a "new-source" -d 'Give a tenant a source of its own, if its file is held because it is a copy of another tenant\'s'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from db" -f -a "prune" -d 'Remove old rows now, according to the [retention] settings'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from db" -f -a "uninstall" -d 'List outboxd\'s objects in the database, and remove them with --yes'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from events" -f -a "list" -d 'List events, newest first (oldest first for pending and failed events)'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from events" -f -a "show" -d 'Show all details of an event'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from events" -f -a "tail" -d 'Print new events as they are committed, until interrupted'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from events" -f -a "retry" -d 'Retry failed events, and make events that wait for a retry due now'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from events" -f -a "replay" -d 'Send published events again; they arrive after later events of their aggregate'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from events" -f -a "discard" -d 'Remove failed or pending events, and record them in the audit log'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from webhook" -f -a "list" -d 'List the webhooks with their state, backlog and last error'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from webhook" -f -a "log" -d 'Show a webhook\'s latest requests and their responses'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from webhook" -f -a "test" -d 'Send a sample or a stored event to a webhook, and explain the response'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from webhook" -f -a "remove" -d 'Remove a webhook that is no longer configured, and give up the events that it has not received'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from inbox" -f -a "list" -d 'List dead letters and waiting events, or the inbound messages in one state, oldest first'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from inbox" -f -a "show" -d 'Show all details of a message'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from inbox" -f -a "retry" -d 'Run the handlers of dead letters or waiting events again'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from inbox" -f -a "discard" -d 'Remove dead letters or waiting events, keeping them in the audit log'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from capture" -f -a "add" -d 'Capture a table\'s changes as TYPE.created, TYPE.updated and TYPE.deleted events'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from capture" -f -a "list" -d 'List the captured tables and whether their triggers are up to date'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from capture" -f -a "refresh" -d 'Update the triggers of captured tables after a schema change'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from capture" -f -a "backfill" -d 'Emit an event for every row of a captured table, for consumers that are new or missed changes'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from capture" -f -a "remove" -d 'Stop capturing a table; drop its triggers but keep its version counters'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from copy" -f -a "init" -d 'Create a database for a copy of the captured tables, or add the tables, columns and indexes that it lacks'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from copy" -f -a "schema" -d 'Print the SQL that creates the tables of a copy'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from copy" -f -a "compare" -d 'Compare a copy with its source, in value and storage type; exit with 3 if they differ'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from copy" -f -a "resync" -d 'At the source: make every copy equal, by sending all rows and removing the copies\' extra ones'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from copy" -f -a "remove" -d 'At the copy: remove the rows of a source or tenant, and forget it'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from copy" -f -a "move" -d 'At the copy: move the rows of a renamed tenant to its new name'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from asset" -f -a "get" -d 'Show an asset'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from asset" -f -a "create" -d 'Create an asset and emit asset.created'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from asset" -f -a "update" -d 'Update an asset and emit asset.updated'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from config" -f -a "check" -d 'Validate the configuration and print each problem; exit with 78 if it is invalid'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from config" -f -a "show" -d 'Print the effective values and their origins, with secrets masked'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from config" -f -a "schema" -d 'Print the JSON Schema of the configuration file'
complete -c outboxd -n "__fish_outboxd_using_subcommand help; and __fish_seen_subcommand_from config" -f -a "default" -d 'Print a configuration file with every key, its default and its description'
