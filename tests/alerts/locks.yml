# `0x9` is ten samples, `stale` is a failed scrape, and `_x9` is nine missing samples.
rule_files: [../../docs/alerts.yml]
evaluation_interval: 1m

tests:
  - name: loss fires for five minutes
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: 0x9 1x20
    alert_rule_test:
      - {eval_time: 9m, alertname: LockLost, exp_alerts: []}
      - eval_time: 10m
        alertname: LockLost
        exp_alerts: &lost
          - exp_labels: {instance: a, lock: orders, reason: gone}
            exp_annotations: {summary: "a lost a lock (orders, gone)"}
      - {eval_time: 13m, alertname: LockLost, exp_alerts: *lost}
      - {eval_time: 16m, alertname: LockLost, exp_alerts: []}

  - name: loss before the first scrape fires
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: _x10 1x20
    alert_rule_test:
      - {eval_time: 10m, alertname: LockLost, exp_alerts: *lost}
      - {eval_time: 16m, alertname: LockLost, exp_alerts: []}

  - name: loss during an 11-minute gap fires
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: 0x9 stale _x10 1x20
    alert_rule_test:
      - {eval_time: 20m, alertname: LockLost, exp_alerts: []}
      - {eval_time: 21m, alertname: LockLost, exp_alerts: *lost}
      - {eval_time: 24m, alertname: LockLost, exp_alerts: *lost}
      - {eval_time: 27m, alertname: LockLost, exp_alerts: []}

  - name: loss during a 6-hour gap fires
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: 2x9 stale _x359 3x20
    alert_rule_test:
      - {eval_time: 370m, alertname: LockLost, exp_alerts: *lost}
      - {eval_time: 376m, alertname: LockLost, exp_alerts: []}

  - name: loss during a Prometheus outage fires
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: 0x9 _x30 1x20
    alert_rule_test:
      - {eval_time: 40m, alertname: LockLost, exp_alerts: *lost}
      - {eval_time: 46m, alertname: LockLost, exp_alerts: []}

  - name: old loss does not fire after a gap
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: 1x9 stale _x10 1x8 stale _x359 1x9
    alert_rule_test:
      - {eval_time: 21m, alertname: LockLost, exp_alerts: []}
      - {eval_time: 24m, alertname: LockLost, exp_alerts: []}
      - {eval_time: 390m, alertname: LockLost, exp_alerts: []}
      - {eval_time: 393m, alertname: LockLost, exp_alerts: []}

  - name: gap of more than a day repeats an old loss
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: 1x9 stale _x1499 1x9
    alert_rule_test:
      - {eval_time: 1510m, alertname: LockLost, exp_alerts: *lost}
      - {eval_time: 1516m, alertname: LockLost, exp_alerts: []}

  - name: loss keeps firing after the process exits
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: _x10 1 stale
    alert_rule_test:
      - {eval_time: 13m, alertname: LockLost, exp_alerts: *lost}
      - {eval_time: 16m, alertname: LockLost, exp_alerts: []}

  - name: restart does not fire
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: 3x9 0x20
    alert_rule_test:
      - {eval_time: 10m, alertname: LockLost, exp_alerts: []}
      - {eval_time: 13m, alertname: LockLost, exp_alerts: []}
      - {eval_time: 15m, alertname: LockLost, exp_alerts: []}
      - {eval_time: 16m, alertname: LockLost, exp_alerts: []}

  - name: loss after a restart fires at the same count
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: 1x9 0 1x20
    alert_rule_test:
      - {eval_time: 10m, alertname: LockLost, exp_alerts: []}
      - {eval_time: 11m, alertname: LockLost, exp_alerts: *lost}
      - {eval_time: 17m, alertname: LockLost, exp_alerts: []}

  - name: restart and loss during a gap fire
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="gone"}
        values: 3x9 stale _x10 1x20
    alert_rule_test:
      - {eval_time: 21m, alertname: LockLost, exp_alerts: *lost}
      - {eval_time: 27m, alertname: LockLost, exp_alerts: []}

  - name: shutdown does not fire
    interval: 1m
    input_series:
      - series: quorumlock_lost_total{instance="a", lock="orders", reason="shutdown"}
        values: 1+1x10
    alert_rule_test:
      - {eval_time: 0m, alertname: LockLost, exp_alerts: []}
      - {eval_time: 10m, alertname: LockLost, exp_alerts: []}

  - name: node fires after five minutes without a vote, in whichever states
    interval: 1m
    input_series:
      - series: quorumlock_node{instance="a", node="r1:6379", state="unreachable"}
        values: 0x4 1x2 0x20
      - series: quorumlock_node{instance="a", node="r1:6379", state="quarantined"}
        values: 0x7 1x4 0x20
      - series: quorumlock_node{instance="a", node="r2:6379", state="unreachable"}
        values: 0x4 1x1 0x20
      - series: quorumlock_node{instance="a", node="r3:6379", state="voting"}
        values: 1x30
    alert_rule_test:
      - {eval_time: 7m, alertname: LockNodeNotVoting, exp_alerts: []}
      - {eval_time: 11m, alertname: LockNodeNotVoting, exp_alerts: []}
      - eval_time: 12m
        alertname: LockNodeNotVoting
        exp_alerts:
          - exp_labels: {node: "r1:6379"}
            exp_annotations: {summary: "r1:6379 has not voted reliably for 7 minutes"}
      - {eval_time: 15m, alertname: LockNodeNotVoting, exp_alerts: []}

  - name: node that is always too slow fires, and a rolling restart does not
    interval: 15s
    input_series:
      - series: quorumlock_node{instance="a", node="r1:6379", state="unresponsive"}
        values: 1 0x2 1 0x4 1 0 1 0x3 1 0x5 1 0x2 1 0x3 1 0x2 1 0x4 1
      - series: quorumlock_node{instance="a", node="r2:6379", state="quarantined"}
        values: 1x4 0x40
      - series: quorumlock_node{instance="a", node="r3:6379", state="quarantined"}
        values: 0x12 1x4 0x30
    alert_rule_test:
      - eval_time: 8m
        alertname: LockNodeNotVoting
        exp_alerts:
          - exp_labels: {node: "r1:6379"}
            exp_annotations: {summary: "r1:6379 has not voted reliably for 7 minutes"}
