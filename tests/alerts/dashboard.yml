# `run` replaces each `panel` with the dashboard's query of that title and `refId`.
#
# The counter panels use the first of these values that applies to a series:
# 1. `increase`, if the counter was reset within the window.
# 2. The difference from the last sample before the window, unless the counter has decreased since.
# 3. The whole value, because the counter is new or was reset before the window.
evaluation_interval: 1m

tests:
  - name: losses count once, without shutdowns
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: 1x9 stale _x10 3x8 stale _x359 3x9
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="shutdown"}
        values: 1+1x30
    promql_expr_test:
      - panel: Lost locks/A
        eval_time: 1m
        exp_samples: [{labels: '{lock="orders", reason="gone"}', value: 1}]
      - panel: Lost locks/A
        eval_time: 22m
        exp_samples: [{labels: '{lock="orders", reason="gone"}', value: 2}]
      - panel: Lost locks/A
        eval_time: 27m
        exp_samples: [{labels: '{lock="orders", reason="gone"}', value: 0}]
      - panel: Lost locks/A
        eval_time: 391m
        exp_samples: [{labels: '{lock="orders", reason="gone"}', value: 0}]

  - name: restart is not a loss
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: 3x9 0x9
    promql_expr_test:
      - panel: Lost locks/A
        eval_time: 11m
        exp_samples: [{labels: '{lock="orders", reason="gone"}', value: 0}]
      - panel: Lost locks/A
        eval_time: 16m
        exp_samples: [{labels: '{lock="orders", reason="gone"}', value: 0}]

  - name: losses after a restart during a gap count
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: 3x9 stale _x10 1 3x9
    promql_expr_test:
      - panel: Lost locks/A
        eval_time: 21m
        exp_samples: [{labels: '{lock="orders", reason="gone"}', value: 1}]
      - panel: Lost locks/A
        eval_time: 23m
        exp_samples: [{labels: '{lock="orders", reason="gone"}', value: 3}]

  - name: acquisitions before the first scrape and during a gap count once
    interval: 1m
    input_series:
      - series: quorumlock_acquire_seconds_count{outcome="no_quorum"}
        values: 3x9 stale _x10 9x9 0x9
    promql_expr_test:
      - panel: Acquisitions by outcome/A
        eval_time: 2m
        exp_samples: [{labels: '{outcome="no_quorum"}', value: 0.01}]
      - panel: Acquisitions by outcome/A
        eval_time: 22m
        exp_samples: [{labels: '{outcome="no_quorum"}', value: 0.02}]
      - panel: Acquisitions by outcome/A
        eval_time: 27m
        exp_samples: [{labels: '{outcome="no_quorum"}', value: 0}]
      - panel: Acquisitions by outcome/A
        eval_time: 32m
        exp_samples: [{labels: '{outcome="no_quorum"}', value: 0}]

  - name: runs before the first scrape and during a gap count once
    interval: 1m
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="failed"}
        values: 1x69 stale _x119 3x69 0x9
    promql_expr_test:
      - panel: Scheduled job runs/A
        eval_time: 2m
        exp_samples: [{labels: '{name="billing", outcome="failed"}', value: 1}]
      - panel: Scheduled job runs/A
        eval_time: 192m
        exp_samples: [{labels: '{name="billing", outcome="failed"}', value: 2}]
      - panel: Scheduled job runs/A
        eval_time: 255m
        exp_samples: [{labels: '{name="billing", outcome="failed"}', value: 0}]
      - panel: Scheduled job runs/A
        eval_time: 262m
        exp_samples: [{labels: '{name="billing", outcome="failed"}', value: 0}]

  - name: steady acquisitions show their rate
    interval: 1m
    input_series:
      - series: quorumlock_acquire_seconds_count{outcome="granted"}
        values: 0+120x20
    promql_expr_test:
      - panel: Acquisitions by outcome/A
        eval_time: 15m
        exp_samples: [{labels: '{outcome="granted"}', value: 2}]

  - name: holds before the first scrape and during a gap count
    interval: 1m
    input_series:
      - series: quorumlock_held_seconds_sum{lock="orders"}
        values: 4x9 stale _x10 24x9
      - series: quorumlock_held_seconds_count{lock="orders"}
        values: 1x9 stale _x10 3x9
    promql_expr_test:
      - panel: Mean hold time/A
        eval_time: 2m
        exp_samples: [{labels: '{lock="orders"}', value: 4}]
      - panel: Mean hold time/A
        eval_time: 22m
        exp_samples: [{labels: '{lock="orders"}', value: 10}]

  - name: job shows its age until it succeeds, across replicas
    interval: 1h
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: _ 0x4 stale
      - series: quorumlock_job_runs_total{instance="b", name="billing", outcome="succeeded"}
        values: _x6 0x3 1 stale
      - series: quorumlock_job_last_success_timestamp_seconds{instance="b", name="billing"}
        values: _x10 36000 stale
    promql_expr_test:
      - panel: Time since the last job success/A
        eval_time: 9h
        exp_samples: []
      - panel: Time since the last job success/B
        eval_time: 9h
        exp_samples: [{labels: '{name="billing"}', value: 28800}]
      - panel: Time since the last job success/A
        eval_time: 82h
        exp_samples: [{labels: '{name="billing"}', value: 259200}]
      - panel: Time since the last job success/B
        eval_time: 82h
        exp_samples: []

  - name: gauges and quantiles cover the processes that can be scraped
    interval: 1m
    input_series:
      - series: quorumlock_held{instance="a", lock="orders"}
        values: 1x9
      - series: quorumlock_held{instance="b", lock="orders"}
        values: 2x4 stale
      - series: quorumlock_waiters{instance="a", lock="orders"}
        values: 1x9
      - series: quorumlock_waiters{instance="b", lock="orders"}
        values: 2x4 stale
      - series: quorumlock_acquire_seconds{instance="a", lock="orders", outcome="granted", quantile="0.99"}
        values: 1x9
      - series: quorumlock_acquire_seconds{instance="b", lock="orders", outcome="granted", quantile="0.99"}
        values: 2x4 stale
    promql_expr_test:
      - panel: Acquisition latency (p99)/A
        eval_time: 4m
        exp_samples: [{labels: '{lock="orders"}', value: 2}]
      - panel: Acquisition latency (p99)/A
        eval_time: 5m
        exp_samples: [{labels: '{lock="orders"}', value: 1}]
      - panel: Held locks/A
        eval_time: 4m
        exp_samples: [{labels: '{lock="orders"}', value: 3}]
      - panel: Held locks/A
        eval_time: 5m
        exp_samples: [{labels: '{lock="orders"}', value: 1}]
      - panel: Waiters/A
        eval_time: 4m
        exp_samples: [{labels: '{lock="orders"}', value: 3}]
      - panel: Waiters/A
        eval_time: 5m
        exp_samples: [{labels: '{lock="orders"}', value: 1}]

  - name: node stops voting
    interval: 1m
    input_series:
      - series: quorumlock_node{node="n1", state="voting"}
        values: _ 1 0
      - series: quorumlock_node{node="n1", state="unreachable"}
        values: _ 0 1
    promql_expr_test:
      - panel: Voting nodes/A
        eval_time: 0m
        exp_samples: [{labels: '{}', value: 0}]
      - panel: Voting nodes/A
        eval_time: 1m
        exp_samples: [{labels: '{}', value: 1}]
      - panel: Voting nodes/A
        eval_time: 2m
        exp_samples: [{labels: '{}', value: 0}]
      - panel: Non-voting nodes/A
        eval_time: 1m
        exp_samples: []
      - panel: Non-voting nodes/A
        eval_time: 2m
        exp_samples: [{labels: '{node="n1", state="unreachable"}', value: 1}]
