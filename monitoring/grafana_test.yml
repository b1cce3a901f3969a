# promtool test rules monitoring/grafana_test.yml
#
# The dashboard's queries, with `.*` for the selected nodes. `till` is down, and the database of `attic` is unreadable.
# Both must stand out, and the values of the remaining node must still be shown.
rule_files: []
evaluation_interval: 1m
tests:
  - name: a down node or an unreadable database does not hide the other nodes
    interval: 1m
    input_series:
      - { series: 'up{job="outboxd", instance="attic"}', values: 1x9 }
      - { series: 'up{job="outboxd", instance="shop"}', values: 1x9 }
      - { series: 'up{job="outboxd", instance="till"}', values: 1x4 0x4 }
      - { series: 'outboxd_oldest_pending_age_seconds{instance="attic"}', values: 0x4 NaN NaN NaN NaN NaN }
      - { series: 'outboxd_oldest_pending_age_seconds{instance="shop"}', values: 90x9 }
      - { series: 'outboxd_oldest_pending_age_seconds{instance="till"}', values: 500x4 stale }
      - { series: 'outboxd_events{instance="attic", state="pending"}', values: 0x4 NaN NaN NaN NaN NaN }
      - { series: 'outboxd_events{instance="shop", state="pending"}', values: 42x9 }
      - { series: 'outboxd_events{instance="attic", state="failed"}', values: 0x4 NaN NaN NaN NaN NaN }
      - { series: 'outboxd_events{instance="shop", state="failed"}', values: 1x9 }
      - { series: 'outboxd_held_aggregates{instance="attic"}', values: 0x4 NaN NaN NaN NaN NaN }
      - { series: 'outboxd_held_aggregates{instance="shop"}', values: 1x9 }
    promql_expr_test:
      - expr: min by (instance) (up{job="outboxd",instance=~".*"})
        eval_time: 8m
        exp_samples:
          - { labels: '{instance="attic"}', value: 1 }
          - { labels: '{instance="shop"}', value: 1 }
          - { labels: '{instance="till"}', value: 0 }
      - expr: max by (instance) (outboxd_oldest_pending_age_seconds{instance=~".*"}) >= 0 or count by (instance) (outboxd_oldest_pending_age_seconds{instance=~".*"} != outboxd_oldest_pending_age_seconds{instance=~".*"}) * Inf
        eval_time: 8m
        exp_samples:
          - { labels: '{instance="attic"}', value: .inf }
          - { labels: '{instance="shop"}', value: 90 }
      - expr: max(outboxd_oldest_pending_age_seconds{instance=~".*"} >= 0)
        eval_time: 8m
        exp_samples: [{ labels: '{}', value: 90 }]
      - expr: sum(outboxd_events{instance=~".*",state="pending"} >= 0)
        eval_time: 8m
        exp_samples: [{ labels: '{}', value: 42 }]
      - expr: sum(outboxd_events{instance=~".*",state="failed"} >= 0)
        eval_time: 8m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: sum(outboxd_held_aggregates{instance=~".*"} >= 0)
        eval_time: 8m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: sum by (state) (outboxd_events{instance=~".*",state!="published"} >= 0)
        eval_time: 8m
        exp_samples:
          - { labels: '{state="failed"}', value: 1 }
          - { labels: '{state="pending"}', value: 42 }
  - name: a node without a broker is not shown as disconnected
    interval: 1m
    input_series:
      - { series: 'outboxd_nats_enabled{instance="shop"}', values: 0x9 }
      - { series: 'outboxd_nats_connected{instance="shop"}', values: 0x9 }
      - { series: 'outboxd_nats_enabled{instance="till"}', values: 1x9 }
      - { series: 'outboxd_nats_connected{instance="till"}', values: 1x9 }
    promql_expr_test:
      - expr: min by (instance) ((outboxd_nats_enabled{instance=~".*"} == 0) + 2 or outboxd_nats_connected{instance=~".*"})
        eval_time: 8m
        exp_samples:
          - { labels: '{instance="shop"}', value: 2 }
          - { labels: '{instance="till"}', value: 1 }
      - expr: min((outboxd_nats_enabled{instance=~".*"} == 0) + 2 or outboxd_nats_connected{instance=~".*"})
        eval_time: 8m
        exp_samples: [{ labels: '{}', value: 1 }]
