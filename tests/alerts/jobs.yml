# The clock starts at Unix time 0, so a success in hour 2 has the timestamp 7200.
rule_files: [../../docs/alerts.yml]
evaluation_interval: 30m

tests:
  - name: new job that never succeeds fires 26 hours after deployment
    interval: 1h
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: _x10 0x240
    alert_rule_test:
      - {eval_time: 0h, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 10h, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 35h30m, alertname: BillingJobOverdue, exp_alerts: []}
      - eval_time: 36h
        alertname: BillingJobOverdue
        exp_alerts: &overdue
          - exp_labels: {name: billing}
            exp_annotations: {summary: "billing has not succeeded for 26 hours"}
      - {eval_time: 250h, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 9h, alertname: BillingJobMissing, exp_alerts: []}
      - {eval_time: 36h, alertname: BillingJobMissing, exp_alerts: []}

  - name: daily successes on different replicas do not fire
    interval: 1h
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0x22 1x47
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="billing"}
        values: _x23 82800x47
      - series: quorumlock_job_runs_total{instance="b", name="billing", outcome="succeeded"}
        values: 0x46 1x23
      - series: quorumlock_job_last_success_timestamp_seconds{instance="b", name="billing"}
        values: _x47 169200x23
    alert_rule_test:
      - {eval_time: 1h, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 26h, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 50h, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 70h, alertname: BillingJobOverdue, exp_alerts: []}

  - name: missed run fires until the next success
    interval: 1h
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0 0 1x47 2
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="billing"}
        values: _x2 7200x47 180000
    alert_rule_test:
      - {eval_time: 28h, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 28h30m, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 49h, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 50h, alertname: BillingJobOverdue, exp_alerts: []}

  - name: replacing replicas does not postpone the alert
    interval: 1h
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
      - {eval_time: 25h, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 26h, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 30h, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 39h, alertname: BillingJobOverdue, exp_alerts: *overdue}

  - name: success outlives its replica
    interval: 1h
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0x19 1 stale
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="billing"}
        values: _x20 72000 stale
      - series: quorumlock_job_runs_total{instance="b", name="billing", outcome="succeeded"}
        values: _x21 0x30
    alert_rule_test:
      - {eval_time: 27h, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 45h, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 47h, alertname: BillingJobOverdue, exp_alerts: *overdue}

  - name: an alert keeps firing when all replicas are gone
    interval: 1h
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0 0 1 stale
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="billing"}
        values: _x2 7200 stale
    alert_rule_test:
      - {eval_time: 27h, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 29h, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 5d, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 195h30m, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 195h30m, alertname: BillingJobMissing, exp_alerts: []}
      - eval_time: 196h30m
        alertname: BillingJobMissing
        exp_alerts: &missing
          - exp_labels: {name: billing}
            exp_annotations: {summary: "No replica exports metrics for billing"}
      - {eval_time: 20d, alertname: BillingJobMissing, exp_alerts: *missing}

  - name: replicas that return after days are still overdue
    interval: 1h
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0 0 1 stale
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="billing"}
        values: _x2 7200 stale
      - series: quorumlock_job_runs_total{instance="b", name="billing", outcome="succeeded"}
        values: _x100 0x9
    alert_rule_test:
      - {eval_time: 100h, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 109h, alertname: BillingJobOverdue, exp_alerts: *overdue}

  - name: Prometheus outage does not postpone the alert
    interval: 1h
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0x9 _x15 0x20
    alert_rule_test:
      - {eval_time: 25h, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 26h, alertname: BillingJobOverdue, exp_alerts: *overdue}
      - {eval_time: 40h, alertname: BillingJobOverdue, exp_alerts: *overdue}

  - name: success of another job does not count
    interval: 1h
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: 0x30
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="backup"}
        values: 0+3600x30
    alert_rule_test:
      - {eval_time: 27h, alertname: BillingJobOverdue, exp_alerts: *overdue}

  - name: job that is never scraped is missing
    interval: 1h
    input_series: []
    alert_rule_test:
      - {eval_time: 27h, alertname: BillingJobOverdue, exp_alerts: []}
      - {eval_time: 25h, alertname: BillingJobMissing, exp_alerts: []}
      - {eval_time: 26h, alertname: BillingJobMissing, exp_alerts: *missing}

  - name: old success fires without earlier samples
    interval: 1h
    input_series:
      - series: quorumlock_job_runs_total{instance="a", name="billing", outcome="succeeded"}
        values: _x100 1x5
      - series: quorumlock_job_last_success_timestamp_seconds{instance="a", name="billing"}
        values: _x100 7200x5
    alert_rule_test:
      - {eval_time: 101h, alertname: BillingJobOverdue, exp_alerts: *overdue}
