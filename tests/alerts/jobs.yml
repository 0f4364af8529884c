# One minute stands for an hour here, and `run` scales the rules to match. promtool compacts its
# storage once the samples span 36 hours, and can crash if it adds samples at the same time.
#
# The clock starts at Unix time 0, so a success in hour 2 has the timestamp 120.
rule_files: [scaled_alerts.yml]
evaluation_interval: 30s

tests:
  - name: new job that never succeeds fires 26 hours after deployment
    interval: 1m
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: _x10 0x240
    alert_rule_test:
      - {eval_time: 0m, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 10m, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 35m30s, alertname: BillingJobOverdue, exp_alerts: []}
      - eval_time: 36m
        alertname: BillingJobOverdue
        exp_alerts: &overdue
          - exp_labels: {name: billing}
            exp_annotations: {summary: "billing has not succeeded for 26 hours"}
      - {eval_time: 250m, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 9m, alertname: BillingJobMissing, exp_alerts: []}
      - {eval_time: 36m, alertname: BillingJobMissing, exp_alerts: []}

  - name: daily successes on different replicas do not fire
    interval: 1m
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0x22 1x47
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="billing"}
        values: _x23 1380x47
      - series: quorumlock_job_runs_total{instance="b", name="billing", outcome="succeeded"}
        values: 0x46 1x23
      - series: quorumlock_job_last_success_timestamp_seconds{instance="b", name="billing"}
        values: _x47 2820x23
    alert_rule_test:
      - {eval_time: 1m, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 26m, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 50m, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 70m, alertname: BillingJobOverdue, exp_alerts: []}

  - name: missed run fires until the next success
    interval: 1m
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0 0 1x47 2
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="billing"}
        values: _x2 120x47 3000
    alert_rule_test:
      - {eval_time: 28m, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 28m30s, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 49m, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 50m, alertname: BillingJobOverdue, exp_alerts: []}

  - name: replacing replicas does not postpone the alert
    interval: 1m
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0x9 stale
      - series: quorumlock_job_runs_total{instance="b", name="billing", outcome="succeeded"}
        values: _x10 0x9 stale
      - series: quorumlock_job_runs_total{instance="c", name="billing", outcome="succeeded"}
        values: _x20 0x9 stale
      - series: quorumlock_job_runs_total{instance="d", name="billing", outcome="succeeded"}
        values: _x30 0x9
    alert_rule_test:
      - {eval_time: 25m, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 26m, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 30m, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 39m, alertname: BillingJobOverdue, exp_alerts: *overdue}

  - name: success outlives its replica
    interval: 1m
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0x19 1 stale
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="billing"}
        values: _x20 1200 stale
      - series: quorumlock_job_runs_total{instance="b", name="billing", outcome="succeeded"}
        values: _x21 0x30
    alert_rule_test:
      - {eval_time: 27m, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 45m, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 47m, alertname: BillingJobOverdue, exp_alerts: *overdue}

  - name: an alert keeps firing when all replicas are gone
    interval: 1m
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0 0 1 stale
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="billing"}
        values: _x2 120 stale
    alert_rule_test:
      - {eval_time: 27m, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 29m, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 120m, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 195m30s, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 195m30s, alertname: BillingJobMissing, exp_alerts: []}
      - eval_time: 196m30s
        alertname: BillingJobMissing
        exp_alerts: &missing
          - exp_labels: {name: billing}
            exp_annotations: {summary: "No replica exports metrics for billing"}
      - {eval_time: 480m, alertname: BillingJobMissing, exp_alerts: *missing}

  - name: replicas that return after days are still overdue
    interval: 1m
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0 0 1 stale
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="billing"}
        values: _x2 120 stale
      - series: quorumlock_job_runs_total{instance="b", name="billing", outcome="succeeded"}
        values: _x100 0x9
    alert_rule_test:
      - {eval_time: 100m, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 109m, alertname: BillingJobOverdue, exp_alerts: *overdue}

  - name: Prometheus outage does not postpone the alert
    interval: 1m
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0x9 _x15 0x20
    alert_rule_test:
      - {eval_time: 25m, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 26m, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 40m, alertname: BillingJobOverdue, exp_alerts: *overdue}

  - name: success of another job does not count
    interval: 1m
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0x30
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="backup"}
        values: 0+60x30
    alert_rule_test:
      - {eval_time: 27m, alertname: BillingJobOverdue, exp_alerts: *overdue}

  - name: job that is never scraped is missing
    interval: 1m
    input_series: []
    alert_rule_test:
      - {eval_time: 27m, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 25m, alertname: BillingJobMissing, exp_alerts: []}
      - {eval_time: 26m, alertname: BillingJobMissing, exp_alerts: *missing}

  - name: old success fires without earlier samples
    interval: 1m
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: _x100 1x5
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="billing"}
        values: _x100 120x5
    alert_rule_test:
      - {eval_time: 101m, alertname: BillingJobOverdue, exp_alerts: *overdue}
