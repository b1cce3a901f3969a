# Prometheus alert rules for outboxd. Load them with rule_files. The thresholds suit a single edge machine; adjust them
# as needed.
#
# Severity "page" means that events are not being published, or that a failure would go unnoticed. Severity "ticket"
# means that something needs attention today. docs/troubleshooting.md explains each alert. The tests are in alerts_test.yml.
#
# For a daemon without a broker, the OutboxdWebhook alerts replace those that exclude `outboxd_nats_enabled == 0`.
#
# For a daemon with one file per tenant, the metrics are totals, and `outboxd status` names the tenants concerned.
groups:
  - name: outboxd
    rules:
      - alert: OutboxdDown
        expr: up{job="outboxd"} == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: outboxd on {{ $labels.instance }} is not responding
          description: >-
            Events are kept in the database and published when the daemon is running again. On the host, run
            `systemctl status 'outboxd*'` and `journalctl -u 'outboxd*' -n 50`.
          runbook_url: docs/troubleshooting.md#outboxddown

      - alert: OutboxdLate
        # The age also covers tenants that are paused or not served, which have their own alerts.
        expr: >-
          outboxd_oldest_pending_age_seconds > 60 and on (job, instance) outboxd_paused == 0
          unless on (job, instance) outboxd_nats_enabled == 0
          unless on (job, instance) (outboxd_tenants_late == 0 and on (job, instance) outboxd_tenants > 0)
        for: 2m
        labels: { severity: page }
        annotations:
          summary: the oldest due event on {{ $labels.instance }} has been waiting for {{ $value | humanizeDuration }}
          description: >-
            Publishing is delayed, for example by NATS, the stream, a database lock or a full disk. `outboxd status`
            shows the cause, and `outboxd doctor` checks each component and prints the fix. Events blocked behind a
            failed event do not count; see OutboxdHeldAggregates.
          runbook_url: docs/troubleshooting.md#outboxdlate

      - alert: OutboxdStuck
        # Compare with the other loops instead of time(), because the host's clock may differ from that of Prometheus.
        expr: >-
          max by (job, instance) (outboxd_loop_last_progress_timestamp_seconds)
          - on (job, instance) group_right outboxd_loop_last_progress_timestamp_seconds > 60
        for: 1m
        labels: { severity: page }
        annotations:
          summary: the {{ $labels.loop }} loop of outboxd on {{ $labels.instance }} is making no progress
          description: >-
            Under systemd the watchdog restarts the daemon; otherwise restart it manually. Then check for a hung disk,
            or a trigger or handler that does not finish, and report the problem with the log.
          runbook_url: docs/troubleshooting.md#outboxdstuck

      - alert: OutboxdUnreadable
        # The metric is NaN, which never equals itself, if the database could not be read during the scrape.
        expr: outboxd_oldest_pending_age_seconds != outboxd_oldest_pending_age_seconds
        for: 2m
        labels: { severity: page }
        annotations:
          summary: outboxd on {{ $labels.instance }} cannot read its database
          description: >-
            `outboxd doctor` checks the ownership, permissions, disk and the file itself, and prints the fix.
          runbook_url: docs/troubleshooting.md#outboxdunreadable

      - alert: OutboxdUnwritable
        expr: outboxd_db_unwritable == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: the database on {{ $labels.instance }} cannot be written
          description: >-
            The disk is full, permissions have changed, or the file is corrupt; `outboxd status` shows which. Publishing
            resumes automatically once the database is writable. If the daemon has halted, restore a backup.
          runbook_url: docs/troubleshooting.md#outboxdunwritable

      - alert: OutboxdDiskLow
        # The relative threshold keeps the alert from firing permanently on a small partition.
        expr: >-
          outboxd_disk_free_bytes < 1073741824 and outboxd_disk_free_bytes < outboxd_disk_bytes / 10
          or outboxd_application_disk_free_bytes < 1073741824
          and outboxd_application_disk_free_bytes < outboxd_application_disk_bytes / 10
        for: 5m
        labels: { severity: page }
        annotations:
          summary: only {{ $value | humanize1024 }}B free on the database disk of {{ $labels.instance }}
          description: >-
            A full disk stops both the application and outboxd. Free some space, and both continue automatically. A
            shorter retention.published keeps the database smaller.
          runbook_url: docs/troubleshooting.md#outboxddisklow

      - alert: OutboxdDiskFillsUp
        # The rate is the growth of the databases, because another program's build or download says nothing about the
        # next day. The last comparison is 1 for NaN, which means that both files are on one disk.
        expr: >-
          outboxd_application_disk_free_bytes < 86400 * deriv(outboxd_application_db_bytes[6h])
          or outboxd_disk_free_bytes < 86400 * (
            deriv(outboxd_db_bytes[6h])
            + deriv(outboxd_application_db_bytes[6h])
            * (outboxd_application_disk_bytes != bool outboxd_application_disk_bytes))
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: the database disk of {{ $labels.instance }} will be full within a day at the current rate
          description: >-
            The databases are growing. The usual cause is the backlog of a long outage; check it with `outboxd status`.
          runbook_url: docs/troubleshooting.md#outboxddiskfillsup

      - alert: OutboxdDisconnected
        expr: outboxd_nats_connected == 0 unless on (job, instance) outboxd_nats_enabled == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: outboxd on {{ $labels.instance }} is not connected to NATS
          description: >-
            Events are kept and published in order after reconnecting. OutboxdLate pages if any are waiting.
            `outboxd status` shows the reason.
          runbook_url: docs/troubleshooting.md#outboxddisconnected

      - alert: OutboxdInboxDisconnected
        expr: outboxd_inbox_connected == 0 and on (job, instance) outboxd_inbox_enabled == 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: the inbox of outboxd on {{ $labels.instance }} is not consuming
          description: >-
            The stream keeps the messages unless its limits drop them. `outboxd status` shows the reason, which is often
            a missing stream or permission.
          runbook_url: docs/troubleshooting.md#outboxdinboxdisconnected

      - alert: OutboxdFlapping
        expr: increase(outboxd_nats_reconnects_total[15m]) > 10
        labels: { severity: ticket }
        annotations:
          summary: outboxd on {{ $labels.instance }} keeps losing its NATS connection
          description: >-
            Check the network between them, and check the server's log for slow consumers or stale connections.
          runbook_url: docs/troubleshooting.md#outboxdflapping

      - alert: OutboxdPausedForLong
        expr: outboxd_paused == 1
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: publishing on {{ $labels.instance }} has been paused for an hour
          description: >-
            `outboxd audit` shows who paused it and when. Run `outboxd resume` to continue.
          runbook_url: docs/troubleshooting.md#outboxdpausedforlong

      - alert: OutboxdFailedEvents
        expr: outboxd_events{state="failed"} > 0 unless on (job, instance) outboxd_nats_enabled == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $value }} events on {{ $labels.instance }} have failed and will not be retried automatically'
          description: >-
            `outboxd events list --status failed` shows the reasons. Fix the cause and run `outboxd events retry ID`, or
            run `outboxd events discard ID --reason TEXT`.
          runbook_url: docs/troubleshooting.md#outboxdfailedevents

      - alert: OutboxdHeldAggregates
        expr: outboxd_held_aggregates > 0 unless on (job, instance) outboxd_nats_enabled == 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $value }} aggregates on {{ $labels.instance }} are blocked behind a failed event'
          description: >-
            Their later events are blocked to preserve order, and no other alert counts them as late. Other aggregates
            are not affected. Find the failed events with `outboxd events list --status failed`, then retry or discard
            them.
          runbook_url: docs/troubleshooting.md#outboxdheldaggregates

      - alert: OutboxdParkedAggregates
        expr: outboxd_parked_aggregates > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: NATS rejects or does not acknowledge the subjects of {{ $value }} aggregates on {{ $labels.instance }}
          description: >-
            `outboxd status` lists some of them with the reason. Check the NATS user's permissions and the stream's
            subjects. The events are retried automatically.
          runbook_url: docs/troubleshooting.md#outboxdparkedaggregates

      - alert: OutboxdWebhookLate
        expr: >-
          outboxd_webhook_oldest_pending_age_seconds > 900
          unless on (job, instance, webhook) outboxd_webhook_state{state=~"paused|removed"} == 1
          unless on (job, instance) (outboxd_tenants_late == 0 and on (job, instance) outboxd_tenants > 0)
        for: 2m
        labels: { severity: page }
        annotations:
          summary: webhook {{ $labels.webhook }} on {{ $labels.instance }} is {{ $value | humanizeDuration }} behind
          description: >-
            The endpoint is down or too slow. `outboxd status` shows its last response. Events blocked behind a failed
            event do not count; see OutboxdWebhookFailedEvents.
          runbook_url: docs/troubleshooting.md#outboxdwebhooklate

      - alert: OutboxdWebhookUnavailable
        expr: outboxd_webhook_state{state="outage"} == 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: webhook {{ $labels.webhook }} on {{ $labels.instance }} is not accepting events
          description: >-
            Events are kept and delivered in order once it recovers. `outboxd status` shows the reason, and `outboxd
            webhook test {{ $labels.webhook }}` sends a sample and explains the response.
          runbook_url: docs/troubleshooting.md#outboxdwebhookunavailable

      - alert: OutboxdWebhookRejecting
        expr: outboxd_problems{kind="webhook_rejecting"} > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: a webhook on {{ $labels.instance }} rejects events and accepts none
          description: >-
            Each rejection uses up one of an event's attempts, so the events will fail. `outboxd status` names the
            webhook and shows its response. Check the webhook's secret and body with `outboxd webhook test NAME`.
          runbook_url: docs/troubleshooting.md#outboxdwebhookrejecting

      - alert: OutboxdEventsRetrying
        expr: >-
          outboxd_problems{kind=~"events_retrying|webhook_retrying"} > 0
          unless on (job, instance) outboxd_problems{kind="webhook_rejecting"} > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: rejected events on {{ $labels.instance }} are waiting for a retry
          description: >-
            These events block the later events of their aggregates. The alerts for late events ignore both the rejected
            and the blocked events. `outboxd status` shows the destination and the reason.
          runbook_url: docs/troubleshooting.md#outboxdeventsretrying

      - alert: OutboxdWebhookGone
        expr: >-
          outboxd_webhook_gone == 1
          unless on (job, instance, webhook) outboxd_webhook_state{state="removed"} == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: webhook {{ $labels.webhook }} on {{ $labels.instance }} answered 410 and is paused
          description: >-
            Events are kept, but none is sent until you run `outboxd resume --webhook {{ $labels.webhook }}`. Fix the
            endpoint or its URL first.
          runbook_url: docs/troubleshooting.md#outboxdwebhookgone

      - alert: OutboxdWebhookFailedEvents
        expr: >-
          outboxd_webhook_events{state="failed"} > 0
          unless on (job, instance, webhook) outboxd_webhook_state{state="removed"} == 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $value }} events have failed at webhook {{ $labels.webhook }} on {{ $labels.instance }}'
          description: >-
            They are not retried automatically, and block the later events of their aggregates at this webhook. `outboxd
            events list --webhook {{ $labels.webhook }} --status failed` shows the reasons.
          runbook_url: docs/troubleshooting.md#outboxdwebhookfailedevents

      - alert: OutboxdWebhookPausedForLong
        expr: >-
          outboxd_webhook_state{state="paused"} == 1
          unless on (job, instance, webhook) outboxd_webhook_gone == 1
          unless on (job, instance) outboxd_paused == 1
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: webhook {{ $labels.webhook }} on {{ $labels.instance }} has been paused for an hour
          description: >-
            `outboxd audit` shows who paused it and when. Run `outboxd resume --webhook {{ $labels.webhook }}` to
            continue.
          runbook_url: docs/troubleshooting.md#outboxdwebhookpausedforlong

      - alert: OutboxdWebhookRemoved
        expr: outboxd_webhook_state{state="removed"} == 1
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: webhook {{ $labels.webhook }} on {{ $labels.instance }} is no longer configured
          description: >-
            Retention keeps every event that the webhook has not received, so the database grows. Configure the webhook
            again, or run `outboxd webhook remove {{ $labels.webhook }}`.
          runbook_url: docs/troubleshooting.md#outboxdwebhookremoved

      - alert: OutboxdInboxDead
        # increase() would miss what happened before the first sample after a restart or a network outage.
        expr: >-
          outboxd_inbox_dead_total
          != (last_over_time(outboxd_inbox_dead_total[30d] offset 15m) or 0 * outboxd_inbox_dead_total) > 0
        labels: { severity: ticket }
        annotations:
          summary: inbound messages on {{ $labels.instance }} became dead letters ({{ $labels.reason }})
          description: >-
            `outboxd inbox list` shows them with their reasons. Fix the cause and run `outboxd inbox retry ID`, or run
            `outboxd inbox discard ID --reason TEXT`.
          runbook_url: docs/troubleshooting.md#outboxdinboxdead

      - alert: OutboxdInboxStale
        expr: increase(outboxd_inbox_stale_total[15m]) > 0
        labels: { severity: ticket }
        annotations:
          summary: inbound events on {{ $labels.instance }} had no effect
          description: >-
            Usually a later version was already applied, because a producer's version counter went backwards or an event
            had a very large version. Check the highest versions in the receiving table.
          runbook_url: docs/troubleshooting.md#outboxdinboxstale

      - alert: OutboxdInboxVersionJump
        expr: increase(outboxd_inbox_version_jumps_total[15m]) > 0
        labels: { severity: ticket }
        annotations:
          summary: an aggregate's version jumped in the events received by {{ $labels.instance }}
          description: >-
            Consumers that compare versions will ignore all lower versions from now on. The log names the source and the
            aggregate. This is harmless after an import, or if the producer uses timestamps as versions.
          runbook_url: docs/troubleshooting.md#outboxdinboxversionjump

      - alert: OutboxdInboxMissed
        # increase() would miss what happened before the first sample after a restart or a network outage.
        expr: >-
          outboxd_inbox_missed_total
          != (last_over_time(outboxd_inbox_missed_total[30d] offset 15m) or 0 * outboxd_inbox_missed_total) > 0
        labels: { severity: ticket }
        annotations:
          summary: the stream dropped messages before outboxd on {{ $labels.instance }} consumed them
          description: >-
            These messages were never applied. Raise the stream's limits and have the producers resend the events
            (`outboxd events replay` if the producer runs outboxd).
          runbook_url: docs/troubleshooting.md#outboxdinboxmissed

      - alert: OutboxdInboxWaiting
        expr: outboxd_inbox_waiting > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: inbound events on {{ $labels.instance }} are waiting to be applied
          description: >-
            A handler's table is missing, the application that receives the events over HTTP is down, or a dead letter
            is blocking the later events of its aggregate. `outboxd status` shows the reason.
          runbook_url: docs/troubleshooting.md#outboxdinboxwaiting

      # A first start, an import and an outage leave a backlog that shrinks. A busy inbox has a small one at all times.
      - alert: OutboxdInboxBehind
        expr: min_over_time(outboxd_inbox_lag[15m]) > 1000 and deriv(outboxd_inbox_lag[15m]) >= 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: the inbox {{ $labels.durable }} on {{ $labels.instance }} is behind its stream and not catching up
          description: >-
            Its handlers are slower than the senders, or it has stopped pulling because too many events are waiting. The
            stream keeps the messages unless its limits drop them. `outboxd status` shows the lag.
          runbook_url: docs/troubleshooting.md#outboxdinboxbehind

      - alert: OutboxdCopyMayDiffer
        expr: outboxd_problems{kind=~"copy_diverged|copy_sources_mixed|resync_due"} > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: outboxd on {{ $labels.instance }} reports that a table copy may differ from its source
          description: >-
            `outboxd status` names the reason, and the command that repairs the copy.
          runbook_url: docs/troubleshooting.md#outboxdcopymaydiffer
      - alert: OutboxdLeasesExpire
        expr: increase(outboxd_lease_expiries_total[15m]) > 5
        labels: { severity: ticket }
        annotations:
          summary: leases on {{ $labels.instance }} expire before their results are recorded
          description: >-
            The host is stalling (check its load and disk), or relay.lease is too short for it.
          runbook_url: docs/troubleshooting.md#outboxdleasesexpire

      - alert: OutboxdActorCrashes
        expr: increase(outboxd_actor_restarts_total[15m]) > 3
        labels: { severity: ticket }
        annotations:
          summary: the {{ $labels.actor }} actor of outboxd on {{ $labels.instance }} keeps crashing
          description: >-
            No events are lost. This is a bug in outboxd; please report it with the log.
          runbook_url: docs/troubleshooting.md#outboxdactorcrashes

      - alert: OutboxdReloadRejected
        expr: outboxd_config_last_reload_successful == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: outboxd on {{ $labels.instance }} rejected the last reload and still uses its previous configuration
          description: >-
            Run `outboxd config check` to see the errors, fix them, then run `outboxd reload`.
          runbook_url: docs/troubleshooting.md#outboxdreloadrejected

      - alert: OutboxdCaptureIncomplete
        expr: outboxd_capture_incomplete == 1
        labels: { severity: ticket }
        annotations:
          summary: changes to a captured table on {{ $labels.instance }} were not captured
          description: >-
            A captured table lacks its triggers, or could not be compared after a migration. `outboxd status` shows
            which tables, and what to do.
          runbook_url: docs/troubleshooting.md#outboxdcaptureincomplete

      - alert: OutboxdChangesMissed
        expr: outboxd_problems{kind=~"changes_missed|receivers_ahead|erased_rows_returned"} > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: a captured table on {{ $labels.instance }} needs a backfill
          description: >-
            Receivers may lack some of the table's changes. `outboxd status` prints the command that publishes the
            table's current rows.
          runbook_url: docs/troubleshooting.md#outboxdchangesmissed

      - alert: OutboxdCaptureStopped
        # No events are written, so OutboxdLate cannot fire.
        expr: outboxd_problems{kind="capture_stopped"} > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: outboxd on {{ $labels.instance }} cannot capture the application's changes
          description: >-
            The application's file is missing, locked, read-only or damaged; `outboxd status` shows which. The daemon
            keeps retrying, and then sends what has changed.
          runbook_url: docs/troubleshooting.md#outboxdcapturestopped

      - alert: OutboxdCaptureBehind
        expr: outboxd_problems{kind="capture_behind"} > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: the change log on {{ $labels.instance }} has had a large backlog for 15 minutes
          description: >-
            Events are late, and the log takes space in the application's file. outboxd_capture_log_unread shows whether
            the daemon is catching up.
          runbook_url: docs/troubleshooting.md#outboxdcapturebehind

      - alert: OutboxdCaptureWriteOverdue
        expr: outboxd_problems{kind="capture_write_overdue"} > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: the daemon on {{ $labels.instance }} cannot write the application's file safely
          description: >-
            The daemon cannot delete old rows from the change log, or cannot update its triggers after a migration.
            `outboxd status` shows the reason. Usually the application needs a restart.
          runbook_url: docs/troubleshooting.md#outboxdcapturewriteoverdue

      - alert: OutboxdReadOnlyCapture
        expr: outboxd_problems{kind=~"capture_delayed|triggers_unused|emit_ignored"} > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: the read-only capture on {{ $labels.instance }} reports {{ $labels.kind }}
          description: >-
            Events are delayed by minutes, or the application's file has triggers or custom events that a read-only
            capture does not use. `outboxd status` shows the fix.
          runbook_url: docs/troubleshooting.md#outboxdreadonlycapture

      - alert: OutboxdTablesSkipped
        expr: outboxd_problems{kind="tables_skipped"} > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: a declared table on {{ $labels.instance }} is not captured
          description: >-
            `outboxd status` names the table, the reason and the fix.
          runbook_url: docs/troubleshooting.md#outboxdtablesskipped

      - alert: OutboxdTablesUnverified
        expr: outboxd_problems{kind="tables_unverified"} > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: the events of a captured table on {{ $labels.instance }} may be incomplete
          description: >-
            `outboxd status` names the table, the reason and the fix.
          runbook_url: docs/troubleshooting.md#outboxdtablesunverified

      - alert: OutboxdCustomEventsWaiting
        expr: outboxd_problems{kind=~"emit_rejected|events_stranded"} > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: custom events in the application's file on {{ $labels.instance }} are not being sent
          description: >-
            `outboxd status` names the reason and the fix.
          runbook_url: docs/troubleshooting.md#outboxdcustomeventswaiting

      - alert: OutboxdSourceShared
        expr: outboxd_source_shared == 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: another daemon publishes with the same source as {{ $labels.instance }}
          description: >-
            A machine or database was copied, and consumers cannot tell the events of the two daemons apart. `outboxd
            status` shows the other host. Set a different `source` in the copy's configuration.
          runbook_url: docs/troubleshooting.md#outboxdsourceshared

      - alert: OutboxdWalGrows
        # With tenants the size is a total, and one large WAL raises OutboxdTenantsDegraded instead.
        expr: outboxd_db_wal_bytes > 268435456 unless on (job, instance) outboxd_tenants > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: the WAL on {{ $labels.instance }} has grown to {{ $value | humanize1024 }}B
          description: >-
            A process is holding a read transaction open, which prevents checkpoints. Find it by running `fuser` on the
            database file, and end its transaction.
          runbook_url: docs/troubleshooting.md#outboxdwalgrows

      - alert: OutboxdLocked
        expr: >-
          max by (job, instance) (outboxd_loop_last_progress_timestamp_seconds)
          - on (job, instance) (outboxd_database_locked_since_timestamp_seconds > 0) > 30
        labels: { severity: ticket }
        annotations:
          summary: another process holds the write lock of the database on {{ $labels.instance }}
          description: >-
            Neither the application nor outboxd can write until the lock is released. No events are lost. Find the
            process by running `fuser` on the database file.
          runbook_url: docs/troubleshooting.md#outboxdlocked

      - alert: OutboxdTenantsFailed
        expr: sum by (job, instance) (outboxd_tenants{state=~"failed|duplicate|locked"}) > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: the files of {{ $value }} tenants on {{ $labels.instance }} are not served
          description: >-
            Each of these files is damaged, unreadable, locked, or a copy of another tenant's file. Other tenants are
            not affected. `outboxd status` names the tenants, with the reason and the fix.
          runbook_url: docs/troubleshooting.md#outboxdtenantsfailed

      - alert: OutboxdTenantsDegraded
        expr: outboxd_tenants_degraded > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $value }} tenants on {{ $labels.instance }} need attention'
          description: >-
            They are served, but have failed events, an outdated capture or a similar problem. `outboxd status` names
            them with the reason and the fix.
          runbook_url: docs/troubleshooting.md#outboxdtenantsdegraded

      - alert: OutboxdTenantsIncomplete
        expr: sum by (job, instance) (outboxd_problems{kind=~"tenant_uninitialized|tenant_uncaptured"}) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $value }} tenants on {{ $labels.instance }} lack tables or captures that the others have'
          description: >-
            Their changes produce no events. `outboxd status` names them with the fix.
          runbook_url: docs/troubleshooting.md#outboxdtenantsincomplete

      - alert: OutboxdTenantsPausedForLong
        expr: outboxd_tenants_paused > 0 unless on (job, instance) outboxd_paused == 1
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: '{{ $value }} tenants on {{ $labels.instance }} are paused, and pauses have lasted for an hour'
          description: >-
            `outboxd status` names the paused tenants. Run `outboxd resume` to resume all of them.
          runbook_url: docs/troubleshooting.md#outboxdtenantspausedforlong

      - alert: OutboxdTenantsPolled
        expr: outboxd_tenants_polled > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: outboxd on {{ $labels.instance }} cannot watch the files of {{ $value }} tenants
          description: >-
            The daemon polls these files instead, so their events are published later. `outboxd status` shows the
            reason, which is usually the kernel's limit fs.inotify.max_user_watches.
          runbook_url: docs/troubleshooting.md#outboxdtenantspolled

      - alert: OutboxdProblem
        # The problems that have no alert of their own. A lost connection raises OutboxdDisconnected.
        expr: >-
          outboxd_problems{kind=~"objects_missing|tables_dropped|state_unreadable|stream_lost_events|stream_unchecked|erased_messages_returned|wal_orphaned|path_missing|source_taken"} > 0
          or (outboxd_problems{kind="nats_unavailable"} > 0 and on (job, instance) outboxd_nats_connected == 1)
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: outboxd on {{ $labels.instance }} reports the problem {{ $labels.kind }}
          description: >-
            `outboxd status` describes it, and `outboxd doctor` prints the fix.
          runbook_url: docs/troubleshooting.md#outboxdproblem
