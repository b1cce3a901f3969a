# promtool test rules monitoring/alerts_test.yml
#
# Each instance is a daemon with one problem, and only the matching alert may fire. `healthy` has no problem.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: each problem fires its alert, and a healthy daemon fires none
    interval: 1m
    input_series:
      - { series: 'up{job="outboxd", instance="healthy"}', values: 1x180 }
      - { series: 'up{job="outboxd", instance="down"}', values: 0x180 }
      - { series: 'outboxd_oldest_pending_age_seconds{job="outboxd", instance="healthy"}', values: 0 3 0 50x177 }
      - { series: 'outboxd_oldest_pending_age_seconds{job="outboxd", instance="late"}', values: 300+60x180 }
      - { series: 'outboxd_oldest_pending_age_seconds{job="outboxd", instance="paused"}', values: 300+60x180 }
      - { series: 'outboxd_oldest_pending_age_seconds{job="outboxd", instance="unreadable"}', values: _x114 NaN NaN NaN NaN NaN NaN NaN }
      - { series: 'outboxd_paused{job="outboxd", instance="healthy"}', values: 0x180 }
      - { series: 'outboxd_paused{job="outboxd", instance="late"}', values: 0x180 }
      - { series: 'outboxd_paused{job="outboxd", instance="paused"}', values: 1x180 }
      - { series: 'outboxd_loop_last_progress_timestamp_seconds{job="outboxd", instance="healthy", loop="writer"}', values: 0+60x180 }
      - { series: 'outboxd_loop_last_progress_timestamp_seconds{job="outboxd", instance="stuck", loop="writer"}', values: 0x180 }
      - { series: 'outboxd_loop_last_progress_timestamp_seconds{job="outboxd", instance="stuck", loop="main"}', values: 0+60x180 }
      - { series: 'outboxd_loop_last_progress_timestamp_seconds{job="outboxd", instance="locked", loop="main"}', values: 0+60x180 }
      - { series: 'outboxd_loop_last_progress_timestamp_seconds{job="outboxd", instance="slow clock", loop="main"}', values: -900+60x180 }
      - { series: 'outboxd_disk_free_bytes{job="outboxd", instance="healthy"}', values: 20000000000-1000000x180 }
      - { series: 'outboxd_disk_free_bytes{job="outboxd", instance="full"}', values: 500000000x180 }
      - { series: 'outboxd_disk_free_bytes{job="outboxd", instance="filling"}', values: 20000000000-40000000x180 }
      - { series: 'outboxd_disk_free_bytes{job="outboxd", instance="small"}', values: 500000000x180 }
      - { series: 'outboxd_disk_bytes{job="outboxd", instance="healthy"}', values: 100000000000x180 }
      - { series: 'outboxd_disk_bytes{job="outboxd", instance="full"}', values: 100000000000x180 }
      - { series: 'outboxd_disk_bytes{job="outboxd", instance="filling"}', values: 100000000000x180 }
      - { series: 'outboxd_disk_bytes{job="outboxd", instance="small"}', values: 1000000000x180 }
      - { series: 'outboxd_db_bytes{job="outboxd", instance="filling"}', values: 0+40000000x180 }
      - { series: 'outboxd_application_db_bytes{job="outboxd", instance="filling"}', values: 0x180 }
      - { series: 'outboxd_application_disk_bytes{job="outboxd", instance="filling"}', values: NaN+0x180 }
      - { series: 'outboxd_nats_connected{job="outboxd", instance="healthy"}', values: 1x90 0x3 1x86 }
      - { series: 'outboxd_nats_connected{job="outboxd", instance="disconnected"}', values: 0x180 }
      - { series: 'outboxd_inbox_connected{job="outboxd", instance="healthy"}', values: 0x180 }
      - { series: 'outboxd_inbox_enabled{job="outboxd", instance="healthy"}', values: 0x180 }
      - { series: 'outboxd_inbox_connected{job="outboxd", instance="deaf"}', values: 0x180 }
      - { series: 'outboxd_inbox_enabled{job="outboxd", instance="deaf"}', values: 1x180 }
      - { series: 'outboxd_nats_reconnects_total{job="outboxd", instance="healthy"}', values: 0x90 1x89 }
      - { series: 'outboxd_nats_reconnects_total{job="outboxd", instance="flapping"}', values: 0+1x180 }
      - { series: 'outboxd_events{job="outboxd", instance="healthy", state="failed"}', values: 0x180 }
      - { series: 'outboxd_events{job="outboxd", instance="healthy", state="pending"}', values: 9x180 }
      - { series: 'outboxd_events{job="outboxd", instance="failed", state="failed"}', values: 2x180 }
      - { series: 'outboxd_held_aggregates{job="outboxd", instance="healthy"}', values: 0x180 }
      - { series: 'outboxd_held_aggregates{job="outboxd", instance="held"}', values: 1x180 }
      - { series: 'outboxd_parked_aggregates{job="outboxd", instance="healthy"}', values: 0x180 }
      - { series: 'outboxd_parked_aggregates{job="outboxd", instance="parked"}', values: 1x180 }
      - { series: 'outboxd_inbox_dead_total{job="outboxd", instance="healthy", reason="handler"}', values: 7x180 }
      - { series: 'outboxd_inbox_dead_total{job="outboxd", instance="dead", reason="handler"}', values: 0x115 1x65 }
      - { series: 'outboxd_inbox_stale_total{job="outboxd", instance="healthy"}', values: 7x180 }
      - { series: 'outboxd_inbox_stale_total{job="outboxd", instance="stale"}', values: 0x115 1x65 }
      - { series: 'outboxd_inbox_version_jumps_total{job="outboxd", instance="healthy"}', values: 7x180 }
      - { series: 'outboxd_inbox_version_jumps_total{job="outboxd", instance="forged"}', values: 0x115 1x65 }
      - { series: 'outboxd_inbox_missed_total{job="outboxd", instance="healthy"}', values: 7x180 }
      - { series: 'outboxd_inbox_missed_total{job="outboxd", instance="missed"}', values: 0x115 4000x65 }
      - { series: 'outboxd_inbox_missed_total{job="outboxd", instance="back"}', values: 0x9 _x105 4000x65 }
      - { series: 'outboxd_inbox_waiting{job="outboxd", instance="healthy"}', values: 0x110 5x2 0x66 }
      - { series: 'outboxd_inbox_waiting{job="outboxd", instance="waiting"}', values: 3x180 }
      - { series: 'outboxd_lease_expiries_total{job="outboxd", instance="healthy"}', values: 3x180 }
      - { series: 'outboxd_lease_expiries_total{job="outboxd", instance="stalling"}', values: 0+1x180 }
      - { series: 'outboxd_actor_restarts_total{job="outboxd", instance="healthy", actor="publisher"}', values: 1x180 }
      - { series: 'outboxd_actor_restarts_total{job="outboxd", instance="crashing", actor="publisher"}', values: 0+1x180 }
      - { series: 'outboxd_config_last_reload_successful{job="outboxd", instance="healthy"}', values: 1x180 }
      - { series: 'outboxd_config_last_reload_successful{job="outboxd", instance="rejected"}', values: 0x180 }
      - { series: 'outboxd_db_unwritable{job="outboxd", instance="healthy"}', values: 0x180 }
      - { series: 'outboxd_db_unwritable{job="outboxd", instance="unwritable"}', values: 1x180 }
      - { series: 'outboxd_capture_incomplete{job="outboxd", instance="healthy"}', values: 0x180 }
      - { series: 'outboxd_capture_incomplete{job="outboxd", instance="migrated"}', values: 1x180 }
      - { series: 'outboxd_source_shared{job="outboxd", instance="healthy"}', values: 0x180 }
      - { series: 'outboxd_source_shared{job="outboxd", instance="copied"}', values: 1x180 }
      - { series: 'outboxd_db_wal_bytes{job="outboxd", instance="healthy"}', values: 4194304x180 }
      - { series: 'outboxd_db_wal_bytes{job="outboxd", instance="growing"}', values: 300000000x180 }
      - { series: 'outboxd_database_locked_since_timestamp_seconds{job="outboxd", instance="healthy"}', values: 0x180 }
      - { series: 'outboxd_database_locked_since_timestamp_seconds{job="outboxd", instance="locked"}', values: 60x180 }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2h
        exp_samples:
          - { value: 1, labels: 'ALERTS{alertname="OutboxdDown", alertstate="firing", instance="down", job="outboxd", severity="page"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdLate", alertstate="firing", instance="late", job="outboxd", severity="page"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdStuck", alertstate="firing", instance="stuck", job="outboxd", loop="writer", severity="page"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdUnreadable", alertstate="firing", instance="unreadable", job="outboxd", severity="page"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdUnwritable", alertstate="firing", instance="unwritable", job="outboxd", severity="page"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdDiskLow", alertstate="firing", instance="full", job="outboxd", severity="page"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdDiskFillsUp", alertstate="firing", instance="filling", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdDisconnected", alertstate="firing", instance="disconnected", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdInboxDisconnected", alertstate="firing", instance="deaf", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdFlapping", alertstate="firing", instance="flapping", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdPausedForLong", alertstate="firing", instance="paused", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdFailedEvents", alertstate="firing", instance="failed", job="outboxd", severity="ticket", state="failed"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdHeldAggregates", alertstate="firing", instance="held", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdParkedAggregates", alertstate="firing", instance="parked", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdInboxDead", alertstate="firing", instance="dead", job="outboxd", reason="handler", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdInboxStale", alertstate="firing", instance="stale", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdInboxVersionJump", alertstate="firing", instance="forged", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdInboxMissed", alertstate="firing", instance="missed", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdInboxMissed", alertstate="firing", instance="back", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdInboxWaiting", alertstate="firing", instance="waiting", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdLeasesExpire", alertstate="firing", instance="stalling", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdActorCrashes", alertstate="firing", actor="publisher", instance="crashing", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdReloadRejected", alertstate="firing", instance="rejected", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdCaptureIncomplete", alertstate="firing", instance="migrated", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdSourceShared", alertstate="firing", instance="copied", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdWalGrows", alertstate="firing", instance="growing", job="outboxd", severity="ticket"}' }
          - { value: 1, labels: 'ALERTS{alertname="OutboxdLocked", alertstate="firing", instance="locked", job="outboxd", severity="ticket"}' }
  - name: each problem of a webhook fires one alert, and a daemon without a broker fires none about NATS
    interval: 1m
    input_series:
      - { series: 'outboxd_nats_enabled{job="outboxd", instance="shop"}', values: 0x120 }
      - { series: 'outboxd_nats_connected{job="outboxd", instance="shop"}', values: 0x120 }
      - { series: 'outboxd_paused{job="outboxd", instance="shop"}', values: 0x120 }
      - { series: 'outboxd_oldest_pending_age_seconds{job="outboxd", instance="shop"}', values: 1000x120 }
      - { series: 'outboxd_events{job="outboxd", instance="shop", state="failed"}', values: 2x120 }
      - { series: 'outboxd_held_aggregates{job="outboxd", instance="shop"}', values: 1x120 }
      - { series: 'outboxd_webhook_oldest_pending_age_seconds{job="outboxd", instance="shop", webhook="healthy"}', values: 0x110 60+60x9 }
      - { series: 'outboxd_webhook_state{job="outboxd", instance="shop", webhook="healthy", state="outage"}', values: 0x117 1x2 }
      - { series: 'outboxd_webhook_events{job="outboxd", instance="shop", webhook="healthy", state="failed"}', values: 0x120 }
      - { series: 'outboxd_webhook_events{job="outboxd", instance="shop", webhook="healthy", state="pending"}', values: 9x120 }
      - { series: 'outboxd_webhook_gone{job="outboxd", instance="shop", webhook="healthy"}', values: 0x120 }
      - { series: 'outboxd_webhook_oldest_pending_age_seconds{job="outboxd", instance="shop", webhook="slow"}', values: 1000x120 }
      - { series: 'outboxd_webhook_state{job="outboxd", instance="shop", webhook="slow", state="paused"}', values: 0x120 }
      - { series: 'outboxd_webhook_state{job="outboxd", instance="shop", webhook="down", state="outage"}', values: 0x110 1x9 }
      - { series: 'outboxd_webhook_events{job="outboxd", instance="shop", webhook="picky", state="failed"}', values: 2x120 }
      - { series: 'outboxd_webhook_oldest_pending_age_seconds{job="outboxd", instance="shop", webhook="gone"}', values: 1000x120 }
      - { series: 'outboxd_webhook_state{job="outboxd", instance="shop", webhook="gone", state="paused"}', values: 1x120 }
      - { series: 'outboxd_webhook_gone{job="outboxd", instance="shop", webhook="gone"}', values: 1x120 }
      - { series: 'outboxd_webhook_oldest_pending_age_seconds{job="outboxd", instance="shop", webhook="paused"}', values: 1000x120 }
      - { series: 'outboxd_webhook_state{job="outboxd", instance="shop", webhook="paused", state="paused"}', values: 1x120 }
      - { series: 'outboxd_webhook_gone{job="outboxd", instance="shop", webhook="paused"}', values: 0x120 }
      - { series: 'outboxd_webhook_oldest_pending_age_seconds{job="outboxd", instance="shop", webhook="old"}', values: 1000x120 }
      - { series: 'outboxd_webhook_state{job="outboxd", instance="shop", webhook="old", state="removed"}', values: 1x120 }
      - { series: 'outboxd_webhook_events{job="outboxd", instance="shop", webhook="old", state="failed"}', values: 2x120 }
      - { series: 'outboxd_webhook_gone{job="outboxd", instance="shop", webhook="old"}', values: 1x120 }
      - { series: 'outboxd_paused{job="outboxd", instance="till"}', values: 1x120 }
      - { series: 'outboxd_webhook_state{job="outboxd", instance="till", webhook="healthy", state="paused"}', values: 1x120 }
      - { series: 'outboxd_nats_enabled{job="outboxd", instance="till"}', values: 1x120 }
      - { series: 'outboxd_nats_connected{job="outboxd", instance="till"}', values: 0x120 }
    promql_expr_test:
      - expr: count by (alertname, instance, webhook) (ALERTS{alertstate="firing"})
        eval_time: 2h
        exp_samples:
          - { value: 1, labels: '{alertname="OutboxdWebhookLate", instance="shop", webhook="slow"}' }
          - { value: 1, labels: '{alertname="OutboxdWebhookUnavailable", instance="shop", webhook="down"}' }
          - { value: 1, labels: '{alertname="OutboxdWebhookGone", instance="shop", webhook="gone"}' }
          - { value: 1, labels: '{alertname="OutboxdWebhookFailedEvents", instance="shop", webhook="picky"}' }
          - { value: 1, labels: '{alertname="OutboxdWebhookPausedForLong", instance="shop", webhook="paused"}' }
          - { value: 1, labels: '{alertname="OutboxdWebhookRemoved", instance="shop", webhook="old"}' }
          - { value: 1, labels: '{alertname="OutboxdPausedForLong", instance="till"}' }
          - { value: 1, labels: '{alertname="OutboxdDisconnected", instance="till"}' }
  - name: a tenant's problem fires its own alert, and totals fire none
    interval: 1m
    input_series:
      - { series: 'outboxd_tenants{job="outboxd", instance="healthy", state="idle"}', values: 1000x120 }
      - { series: 'outboxd_tenants{job="outboxd", instance="healthy", state="locked"}', values: 0x117 1x2 }
      - { series: 'outboxd_tenants{job="outboxd", instance="healthy", state="uninitialized"}', values: 40x120 }
      - { series: 'outboxd_db_wal_bytes{job="outboxd", instance="healthy"}', values: 4000000000x120 }
      - { series: 'outboxd_tenants{job="outboxd", instance="damaged", state="failed"}', values: 1x120 }
      - { series: 'outboxd_tenants{job="outboxd", instance="copied", state="duplicate"}', values: 1x120 }
      - { series: 'outboxd_tenants_degraded{job="outboxd", instance="poisoned"}', values: 2x120 }
      - { series: 'outboxd_tenants_polled{job="outboxd", instance="polling"}', values: 500x120 }
      - { series: 'outboxd_tenants{job="outboxd", instance="paused", state="idle"}', values: 9x120 }
      - { series: 'outboxd_tenants_late{job="outboxd", instance="paused"}', values: 0x120 }
      - { series: 'outboxd_tenants_paused{job="outboxd", instance="paused"}', values: 1x120 }
      - { series: 'outboxd_paused{job="outboxd", instance="paused"}', values: 0x120 }
      - { series: 'outboxd_oldest_pending_age_seconds{job="outboxd", instance="paused"}', values: 300+60x120 }
      - { series: 'outboxd_tenants{job="outboxd", instance="late", state="idle"}', values: 9x120 }
      - { series: 'outboxd_tenants_late{job="outboxd", instance="late"}', values: 1x120 }
      - { series: 'outboxd_tenants_paused{job="outboxd", instance="late"}', values: 0x120 }
      - { series: 'outboxd_paused{job="outboxd", instance="late"}', values: 0x120 }
      - { series: 'outboxd_oldest_pending_age_seconds{job="outboxd", instance="late"}', values: 300+60x120 }
      - { series: 'outboxd_tenants{job="outboxd", instance="single", state="idle"}', values: 0x120 }
      - { series: 'outboxd_tenants_late{job="outboxd", instance="single"}', values: 0x120 }
      - { series: 'outboxd_paused{job="outboxd", instance="single"}', values: 0x120 }
      - { series: 'outboxd_oldest_pending_age_seconds{job="outboxd", instance="single"}', values: 300+60x120 }
      - { series: 'outboxd_db_wal_bytes{job="outboxd", instance="single"}', values: 4000000000x120 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2h
        exp_samples:
          - { value: 1, labels: '{alertname="OutboxdTenantsFailed", instance="damaged"}' }
          - { value: 1, labels: '{alertname="OutboxdTenantsFailed", instance="copied"}' }
          - { value: 1, labels: '{alertname="OutboxdTenantsDegraded", instance="poisoned"}' }
          - { value: 1, labels: '{alertname="OutboxdTenantsPolled", instance="polling"}' }
          - { value: 1, labels: '{alertname="OutboxdTenantsPausedForLong", instance="paused"}' }
          - { value: 1, labels: '{alertname="OutboxdLate", instance="late"}' }
          - { value: 1, labels: '{alertname="OutboxdLate", instance="single"}' }
          - { value: 1, labels: '{alertname="OutboxdWalGrows", instance="single"}' }
  - name: problems raise their alerts only if they last
    interval: 1m
    input_series:
      - series: 'outboxd_problems{job="outboxd", instance="healthy", kind="webhook_rejecting", level="fail"}'
        values: 0x30
      - series: 'outboxd_problems{job="outboxd", instance="rejecting", kind="webhook_rejecting", level="fail"}'
        values: 1x30
      - series: 'outboxd_problems{job="outboxd", instance="rejecting", kind="webhook_retrying", level="warn"}'
        values: 3x30
      - series: 'outboxd_problems{job="outboxd", instance="retrying", kind="webhook_rejecting", level="fail"}'
        values: 0x30
      - series: 'outboxd_problems{job="outboxd", instance="retrying", kind="webhook_retrying", level="warn"}'
        values: 1x30
      - series: 'outboxd_problems{job="outboxd", instance="brief", kind="events_retrying", level="warn"}'
        values: 0x20 1x10
      - series: 'outboxd_problems{job="outboxd", instance="missed", kind="changes_missed", level="warn"}'
        values: 1x30
      - series: 'outboxd_problems{job="outboxd", instance="new", kind="tenant_uncaptured", level="warn"}'
        values: 2x30
      - series: 'outboxd_problems{job="outboxd", instance="new", kind="tenant_uninitialized", level="warn"}'
        values: 0x30
      - series: 'outboxd_problems{job="outboxd", instance="migrated", kind="objects_missing", level="fail"}'
        values: 1x30
      - series: 'outboxd_problems{job="outboxd", instance="full", kind="nats_unavailable", level="fail"}'
        values: 1x30
      - { series: 'outboxd_nats_connected{job="outboxd", instance="full"}', values: 1x30 }
      - series: 'outboxd_problems{job="outboxd", instance="offline", kind="nats_unavailable", level="fail"}'
        values: 1x30
      - { series: 'outboxd_nats_connected{job="outboxd", instance="offline"}', values: 0x30 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - { value: 1, labels: '{alertname="OutboxdWebhookRejecting", instance="rejecting"}' }
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { value: 1, labels: '{alertname="OutboxdWebhookRejecting", instance="rejecting"}' }
          - { value: 1, labels: '{alertname="OutboxdEventsRetrying", instance="retrying"}' }
          - { value: 1, labels: '{alertname="OutboxdChangesMissed", instance="missed"}' }
          - { value: 1, labels: '{alertname="OutboxdTenantsIncomplete", instance="new"}' }
          - { value: 1, labels: '{alertname="OutboxdProblem", instance="migrated"}' }
          - { value: 1, labels: '{alertname="OutboxdProblem", instance="full"}' }
          - { value: 1, labels: '{alertname="OutboxdDisconnected", instance="offline"}' }
  - name: a copy that may differ raises a ticket, unless a resync repairs it soon
    interval: 1m
    input_series:
      - series: 'outboxd_problems{job="outboxd", instance="hub", kind="copy_diverged", level="warn"}'
        values: 1x30
      - series: 'outboxd_problems{job="outboxd", instance="repaired", kind="resync_due", level="warn"}'
        values: 0x20 1x5 0x4
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { value: 1, labels: '{alertname="OutboxdCopyMayDiffer", instance="hub"}' }
  - name: a stopped capture pages, and a reset or a bulk change raises nothing
    interval: 1m
    input_series:
      - series: 'outboxd_problems{job="outboxd", instance="stopped", kind="capture_stopped", level="fail"}'
        values: 1x30
      - series: 'outboxd_problems{job="outboxd", instance="reset", kind="capture_stopped", level="fail"}'
        values: 0x3 1x3 0x23
      - series: 'outboxd_problems{job="outboxd", instance="behind", kind="capture_behind", level="warn"}'
        values: 1x30
      - series: 'outboxd_problems{job="outboxd", instance="bulk", kind="capture_behind", level="warn"}'
        values: 0x20 1x10
      - series: 'outboxd_problems{job="outboxd", instance="unlocked", kind="capture_write_overdue", level="warn"}'
        values: 1x30
      - series: 'outboxd_problems{job="outboxd", instance="switched", kind="triggers_unused", level="warn"}'
        values: 1x30
      - series: 'outboxd_problems{job="outboxd", instance="misspelled", kind="tables_skipped", level="warn"}'
        values: 1x30
      - series: 'outboxd_problems{job="outboxd", instance="keyless", kind="tables_unverified", level="warn"}'
        values: 1x30
      - series: 'outboxd_problems{job="outboxd", instance="invalid", kind="emit_rejected", level="fail"}'
        values: 1x30
    promql_expr_test:
      - expr: count by (alertname, instance, severity) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { value: 1, labels: '{alertname="OutboxdCaptureStopped", instance="stopped", severity="page"}' }
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { value: 1, labels: '{alertname="OutboxdCaptureStopped", instance="stopped"}' }
          - { value: 1, labels: '{alertname="OutboxdCaptureBehind", instance="behind"}' }
          - { value: 1, labels: '{alertname="OutboxdCaptureWriteOverdue", instance="unlocked"}' }
          - { value: 1, labels: '{alertname="OutboxdReadOnlyCapture", instance="switched"}' }
          - { value: 1, labels: '{alertname="OutboxdTablesSkipped", instance="misspelled"}' }
          - { value: 1, labels: '{alertname="OutboxdTablesUnverified", instance="keyless"}' }
          - { value: 1, labels: '{alertname="OutboxdCustomEventsWaiting", instance="invalid"}' }
  - name: annotation templates are expanded
    interval: 1m
    input_series:
      - { series: 'outboxd_disk_free_bytes{job="outboxd", instance="plant-a:8787"}', values: 536870912x10 }
      - { series: 'outboxd_disk_bytes{job="outboxd", instance="plant-a:8787"}', values: 107374182400x10 }
    alert_rule_test:
      - eval_time: 8m
        alertname: OutboxdDiskLow
        exp_alerts:
          - exp_labels: { job: outboxd, instance: 'plant-a:8787', severity: page }
            exp_annotations:
              summary: only 512MiB free on the database disk of plant-a:8787
              description: >-
                A full disk stops both the application and outboxd. Free some space, and both continue automatically. A
                shorter retention.published keeps the database smaller.
              runbook_url: docs/troubleshooting.md#outboxddisklow
  - name: the disk of an externally captured file is watched too
    interval: 1m
    input_series:
      - { series: 'outboxd_application_disk_free_bytes{job="outboxd", instance="full"}', values: 500000000x180 }
      - { series: 'outboxd_application_disk_bytes{job="outboxd", instance="full"}', values: 100000000000x180 }
      - { series: 'outboxd_application_disk_free_bytes{job="outboxd", instance="filling"}', values: 20000000000-40000000x180 }
      - { series: 'outboxd_application_db_bytes{job="outboxd", instance="filling"}', values: 0+40000000x180 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertname=~"OutboxdDisk.*", alertstate="firing"})
        eval_time: 170m
        exp_samples:
          - { value: 1, labels: '{alertname="OutboxdDiskLow", instance="full"}' }
          - { value: 1, labels: '{alertname="OutboxdDiskFillsUp", instance="filling"}' }
  - name: only the growth of the databases on a disk predicts that it will be full
    interval: 1m
    input_series:
      - { series: 'outboxd_disk_free_bytes{job="outboxd", instance="download"}', values: 20000000000-40000000x180 }
      - { series: 'outboxd_db_bytes{job="outboxd", instance="download"}', values: 1000000x180 }
      - { series: 'outboxd_application_db_bytes{job="outboxd", instance="download"}', values: 1000000x180 }
      - { series: 'outboxd_application_disk_bytes{job="outboxd", instance="download"}', values: NaN+0x180 }
      - { series: 'outboxd_disk_free_bytes{job="outboxd", instance="both grow"}', values: 20000000000-14000000x180 }
      - { series: 'outboxd_db_bytes{job="outboxd", instance="both grow"}', values: 0+7000000x180 }
      - { series: 'outboxd_application_db_bytes{job="outboxd", instance="both grow"}', values: 0+7000000x180 }
      - { series: 'outboxd_application_disk_bytes{job="outboxd", instance="both grow"}', values: NaN+0x180 }
      - { series: 'outboxd_disk_free_bytes{job="outboxd", instance="other disk"}', values: 20000000000x180 }
      - { series: 'outboxd_db_bytes{job="outboxd", instance="other disk"}', values: 1000000x180 }
      - { series: 'outboxd_application_db_bytes{job="outboxd", instance="other disk"}', values: 0+40000000x180 }
      - { series: 'outboxd_application_disk_bytes{job="outboxd", instance="other disk"}', values: 900000000000x180 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertname=~"OutboxdDisk.*", alertstate="firing"})
        eval_time: 170m
        exp_samples:
          - { value: 1, labels: '{alertname="OutboxdDiskFillsUp", instance="both grow"}' }
  - name: only a backlog of an inbox that does not shrink fires an alert
    interval: 1m
    input_series:
      - { series: 'outboxd_inbox_lag{job="outboxd", instance="growing", durable="a"}', values: 0+100x180 }
      - { series: 'outboxd_inbox_lag{job="outboxd", instance="stuck", durable="a"}', values: 11015x180 }
      - { series: 'outboxd_inbox_lag{job="outboxd", instance="first start", durable="a"}', values: 900000-100x180 }
      - { series: 'outboxd_inbox_lag{job="outboxd", instance="import", durable="a"}', values: 0x30 900000-100x150 }
      - { series: 'outboxd_inbox_lag{job="outboxd", instance="outage", durable="a"}', values: NaN+0x30 90000-100x150 }
      - { series: 'outboxd_inbox_lag{job="outboxd", instance="busy", durable="a"}', values: 200+1x180 }
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="OutboxdInboxBehind", alertstate="firing"}[3h]))
        eval_time: 170m
        exp_samples:
          - { value: 1, labels: '{instance="growing"}' }
          - { value: 1, labels: '{instance="stuck"}' }
