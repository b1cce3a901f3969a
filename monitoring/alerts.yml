# Alert rules for Prometheus. Load with rule_files; thresholds suit one machine at the edge, adapt them.
#
# severity "page": events do not flow, or nobody would notice that they do not. "ticket": a cause or a leftover that
# somebody should see to today. What each one means and what to do: docs/runbook.md. Tests: alerts_test.yml.
groups:
  - name: outboxd
    rules:
      - alert: OutboxdDown
        expr: up{job="outboxd"} == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: outboxd on {{ $labels.instance }} does not answer
          description: >-
            Events are kept in the database and go out when it runs again. On the machine: systemctl status outboxd;
            journalctl -u outboxd -n 50.
          runbook_url: docs/runbook.md#outboxddown

      - alert: OutboxdLate
        expr: outboxd_oldest_pending_age_seconds > 60 and on (job, instance) outboxd_paused == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: the oldest due event on {{ $labels.instance }} has waited for {{ $value | humanizeDuration }}
          description: >-
            The one alert that tells of every cause: NATS, the stream, a lock, a full disk. outboxd status names it,
            outboxd doctor tries each part and prints the fix. Events behind a poison event do not count: see
            OutboxdHeldAggregates.
          runbook_url: docs/runbook.md#outboxdlate

      - alert: OutboxdStuck
        # compared with the other loops, by the clock of the machine: that of Prometheus may differ
        expr: >-
          max by (job, instance) (outboxd_loop_last_progress_timestamp_seconds)
          - on (job, instance) group_right outboxd_loop_last_progress_timestamp_seconds > 60
        for: 1m
        labels: { severity: page }
        annotations:
          summary: loop {{ $labels.loop }} of outboxd on {{ $labels.instance }} makes no progress
          description: >-
            Under systemd the watchdog starts it again; elsewhere do it by hand. Then look for a disk that hangs or for a
            trigger or handler that does not end, and report it with the log.
          runbook_url: docs/runbook.md#outboxdstuck

      - alert: OutboxdUnreadable
        # NaN is never equal to itself: the database could not be read at the scrape
        expr: outboxd_oldest_pending_age_seconds != outboxd_oldest_pending_age_seconds
        for: 2m
        labels: { severity: page }
        annotations:
          summary: outboxd on {{ $labels.instance }} cannot read its database
          description: outboxd doctor checks owner, mode, disk and the file itself, and prints the command that fixes it.
          runbook_url: docs/runbook.md#outboxdunreadable

      - alert: OutboxdUnwritable
        expr: outboxd_db_unwritable == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: the database on {{ $labels.instance }} cannot be written
          description: >-
            A full disk, a lost right or a damaged file: outboxd status names it. Publishing pauses and goes on by itself;
            where the daemon has halted, restore a backup.
          runbook_url: docs/runbook.md#outboxdunwritable

      - alert: OutboxdDiskLow
        # a tenth: a small partition is not short of space all its life
        expr: outboxd_disk_free_bytes < 1073741824 and outboxd_disk_free_bytes < outboxd_disk_bytes / 10
        for: 5m
        labels: { severity: page }
        annotations:
          summary: '{{ $value | humanize1024 }}B are free where the database on {{ $labels.instance }} lies'
          description: >-
            A full disk stops the application as well as outboxd. Free some space; both go on by themselves. A shorter
            retention.published keeps the file smaller.
          runbook_url: docs/runbook.md#outboxddisklow

      - alert: OutboxdDiskFillsUp
        expr: predict_linear(outboxd_disk_free_bytes[6h], 86400) < 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: at the pace of the last hours the disk of the database on {{ $labels.instance }} is full within a day
          description: >-
            During a long outage the backlog grows: outboxd status shows it. Otherwise find what else writes there (du).
          runbook_url: docs/runbook.md#outboxddiskfillsup

      - alert: OutboxdDisconnected
        expr: outboxd_nats_connected == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: outboxd on {{ $labels.instance }} has no connection to NATS
          description: >-
            Events are kept and go out in order when it is back; where one waits, OutboxdLate pages. outboxd status gives
            the reason.
          runbook_url: docs/runbook.md#outboxddisconnected

      - alert: OutboxdInboxDisconnected
        expr: outboxd_inbox_connected == 0 and on (job, instance) outboxd_inbox_enabled == 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: the inbox of outboxd on {{ $labels.instance }} receives nothing
          description: >-
            The stream keeps its messages meanwhile, unless its limits drop them. outboxd status gives the reason; often
            a missing stream or permission.
          runbook_url: docs/runbook.md#outboxdinboxdisconnected

      - alert: OutboxdFlapping
        expr: increase(outboxd_nats_reconnects_total[15m]) > 10
        labels: { severity: ticket }
        annotations:
          summary: outboxd on {{ $labels.instance }} loses NATS again and again
          description: Look at the network between the two, and at the log of the server for slow or stale connections.
          runbook_url: docs/runbook.md#outboxdflapping

      - alert: OutboxdPausedForLong
        expr: outboxd_paused == 1
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: publishing on {{ $labels.instance }} has been paused for an hour
          description: outboxd audit says who paused it, and when. outboxd resume goes on.
          runbook_url: docs/runbook.md#outboxdpausedforlong

      - alert: OutboxdFailedEvents
        expr: outboxd_events{state="failed"} > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $value }} poison events on {{ $labels.instance }}: they have failed and cannot pass as they are'
          description: >-
            outboxd events list --status failed shows the reasons. Fix the cause, then outboxd events retry ID, or
            outboxd events discard ID --reason TEXT.
          runbook_url: docs/runbook.md#outboxdfailedevents

      - alert: OutboxdHeldAggregates
        expr: outboxd_held_aggregates > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: 'a poison event holds up {{ $value }} aggregates on {{ $labels.instance }}; all others flow'
          description: >-
            Their later events are held so that order stays, and no other alert counts them as late. Retry or discard the
            failed event of each: outboxd events list --status failed.
          runbook_url: docs/runbook.md#outboxdheldaggregates

      - alert: OutboxdParkedAggregates
        expr: outboxd_parked_aggregates > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: the broker refuses or ignores the subjects of {{ $value }} aggregates on {{ $labels.instance }}
          description: >-
            outboxd status names some with the reason. Check the permissions of the user and the subjects of the stream;
            they are tried again by themselves.
          runbook_url: docs/runbook.md#outboxdparkedaggregates

      - alert: OutboxdInboxDead
        # not increase(): it does not see what happened before the first sample, after a restart or a cut of the line
        expr: >-
          outboxd_inbox_dead_total
          != (last_over_time(outboxd_inbox_dead_total[30d] offset 15m) or 0 * outboxd_inbox_dead_total) > 0
        labels: { severity: ticket }
        annotations:
          summary: inbound messages on {{ $labels.instance }} became dead letters ({{ $labels.reason }})
          description: >-
            outboxd inbox list shows them with their reasons. Fix the cause, then outboxd inbox retry ID, or outboxd
            inbox discard ID --reason TEXT.
          runbook_url: docs/runbook.md#outboxdinboxdead

      - alert: OutboxdInboxStale
        expr: increase(outboxd_inbox_stale_total[15m]) > 0
        labels: { severity: ticket }
        annotations:
          summary: inbound events on {{ $labels.instance }} changed nothing
          description: >-
            Most often a later version is there already: the counter of a producer went back, or somebody has sent a huge
            version. The newest versions in the receiving table show which.
          runbook_url: docs/runbook.md#outboxdinboxstale

      - alert: OutboxdInboxVersionJump
        expr: increase(outboxd_inbox_version_jumps_total[15m]) > 0
        labels: { severity: ticket }
        annotations:
          summary: the version of an aggregate jumped in the events that {{ $labels.instance }} receives
          description: >-
            Receivers that compare versions ignore everything below it from now on. The log names source and aggregate;
            an import or a producer that takes the time as version is harmless.
          runbook_url: docs/runbook.md#outboxdinboxversionjump

      - alert: OutboxdInboxMissed
        # not increase(): it does not see what happened before the first sample, after a restart or a cut of the line
        expr: >-
          outboxd_inbox_missed_total
          != (last_over_time(outboxd_inbox_missed_total[30d] offset 15m) or 0 * outboxd_inbox_missed_total) > 0
        labels: { severity: ticket }
        annotations:
          summary: the stream dropped messages before outboxd on {{ $labels.instance }} saw them
          description: >-
            Their effects are missing. Give the stream larger limits, and have the producers send the events again
            (outboxd events replay at a producer that runs outboxd).
          runbook_url: docs/runbook.md#outboxdinboxmissed

      - alert: OutboxdInboxWaiting
        expr: outboxd_inbox_waiting > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: inbound events wait in the database on {{ $labels.instance }}
          description: >-
            A table of a handler is missing, the application that events are posted to is down, or a dead event keeps the
            later ones of its aggregate. outboxd status gives the reason.
          runbook_url: docs/runbook.md#outboxdinboxwaiting

      - alert: OutboxdLeasesExpire
        expr: increase(outboxd_lease_expiries_total[15m]) > 5
        labels: { severity: ticket }
        annotations:
          summary: leases on {{ $labels.instance }} run out before they are settled
          description: The machine stalls (look at its load and at the disk), or relay.lease is too short for it.
          runbook_url: docs/runbook.md#outboxdleasesexpire

      - alert: OutboxdActorCrashes
        expr: increase(outboxd_actor_restarts_total[15m]) > 3
        labels: { severity: ticket }
        annotations:
          summary: the {{ $labels.actor }} of outboxd on {{ $labels.instance }} crashes again and again
          description: Nothing is lost by it. It is a defect of ours; please report it with the log.
          runbook_url: docs/runbook.md#outboxdactorcrashes

      - alert: OutboxdReloadRejected
        expr: outboxd_config_last_reload_successful == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: outboxd on {{ $labels.instance }} runs with the configuration from before the last reload
          description: outboxd config check says what is wrong with the file; then outboxd reload --wait.
          runbook_url: docs/runbook.md#outboxdreloadrejected

      - alert: OutboxdCaptureIncomplete
        expr: outboxd_capture_incomplete == 1
        labels: { severity: ticket }
        annotations:
          summary: changes of a captured table on {{ $labels.instance }} have no event
          description: >-
            A migration rebuilt or dropped a captured table. outboxd status names the tables and the time;
            outboxd capture backfill --missed sends their rows to the receivers.
          runbook_url: docs/runbook.md#outboxdcaptureincomplete

      - alert: OutboxdSourceShared
        expr: outboxd_source_shared == 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: another relay publishes under the source of {{ $labels.instance }}
          description: >-
            A copied machine or database: consumers cannot tell the events of both apart. outboxd status names its host;
            set another source in the configuration of the copy.
          runbook_url: docs/runbook.md#outboxdsourceshared

      - alert: OutboxdWalGrows
        expr: outboxd_db_wal_bytes > 268435456
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: the write-ahead log on {{ $labels.instance }} has grown to {{ $value | humanize1024 }}B
          description: >-
            Some process keeps a reading transaction open, so that nothing can be moved into the database. Find it with
            fuser on the database file, and end its transaction.
          runbook_url: docs/runbook.md#outboxdwalgrows

      - alert: OutboxdLocked
        expr: >-
          max by (job, instance) (outboxd_loop_last_progress_timestamp_seconds)
          - on (job, instance) (outboxd_database_locked_since_timestamp_seconds > 0) > 30
        labels: { severity: ticket }
        annotations:
          summary: another process holds the write lock of the database on {{ $labels.instance }}
          description: >-
            Neither the application nor outboxd can write meanwhile; nothing is lost. Find who writes for so long with
            fuser on the database file.
          runbook_url: docs/runbook.md#outboxdlocked
