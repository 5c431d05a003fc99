# Each alert must fire only for the host "bad", and not during the first minute. The problems on the host "good" are too
# minor or too brief to trigger an alert.
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="p2pd", instance="good"}', values: 1x60}
      - {series: 'up{job="p2pd", instance="bad"}', values: 0x60}
      - {series: 'p2pd_farm_members{job="p2pd", instance="good", state="active"}', values: 2x60}
      - {series: 'p2pd_farm_members{job="p2pd", instance="bad", state="active"}', values: 1x60}
      - {series: 'p2pd_farm_members{job="p2pd", instance="good", state="gone"}', values: 1x60}
      - {series: 'p2pd_farm_members{job="p2pd", instance="bad", state="gone"}', values: 2x60}
      - {series: 'p2pd_warnings{job="p2pd", instance="good", kind="alarm"}', values: 0x58 1 1}
      - {series: 'p2pd_warnings{job="p2pd", instance="bad", kind="alarm"}', values: 1x60}
      - {series: 'p2pd_catalog_state{job="p2pd", instance="good", state="no_quorum"}', values: 0x58 1 1}
      - {series: 'p2pd_catalog_state{job="p2pd", instance="bad", state="no_quorum"}', values: 1x60}
      - {series: 'p2pd_catalog_failure_tolerance{job="p2pd", instance="good"}', values: 0x60}
      - {series: 'p2pd_catalog_failure_tolerance{job="p2pd", instance="bad"}', values: 0x60}
      - {series: 'p2pd_catalog_voters{job="p2pd", instance="good"}', values: 1x60}
      - {series: 'p2pd_catalog_voters{job="p2pd", instance="bad"}', values: 3x60}
      - {series: 'p2pd_catalog_leader{job="p2pd", instance="good"}', values: 1x60}
      - {series: 'p2pd_catalog_leader{job="p2pd", instance="bad"}', values: 1x60}
      - {series: 'p2pd_hosted_underreplicated_blobs{job="p2pd", instance="good"}', values: 0x40 5x20}
      - {series: 'p2pd_hosted_underreplicated_blobs{job="p2pd", instance="bad"}', values: 5x60}
      - {series: 'p2pd_warnings{job="p2pd", instance="good", kind="upstream"}', values: 0x58 1 1}
      - {series: 'p2pd_warnings{job="p2pd", instance="bad", kind="upstream"}', values: 1x60}
      - {series: 'p2pd_clock_skew_seconds{job="p2pd", instance="good"}', values: 400x60}
      - {series: 'p2pd_clock_skew_seconds{job="p2pd", instance="bad"}', values: 0x60}
      - {series: 'p2pd_clock_skew_seconds{job="p2pd", instance="third"}', values: 400x60}
      - {series: 'p2pd_warnings{job="p2pd", instance="good", kind="disk"}', values: 0x58 1 1}
      - {series: 'p2pd_warnings{job="p2pd", instance="bad", kind="disk"}', values: 1x60}
      - {series: 'p2pd_upstream_quota_remaining_pulls{job="p2pd", instance="good"}', values: 10x60}
      - {series: 'p2pd_upstream_quota_remaining_pulls{job="p2pd", instance="bad"}', values: 9x60}
      - {series: 'p2pd_upstream_quota_pulls{job="p2pd", instance="good"}', values: 100x60}
      - {series: 'p2pd_upstream_quota_pulls{job="p2pd", instance="bad"}', values: 100x60}
      - {series: 'p2pd_warnings{job="p2pd", instance="good", kind="engine"}', values: 0x58 1 1}
      - {series: 'p2pd_warnings{job="p2pd", instance="bad", kind="engine"}', values: 1x60}
      - {series: 'p2pd_pin_remaining_seconds{job="p2pd", instance="good"}', values: 7300-60x60}
      - {series: 'p2pd_pin_remaining_seconds{job="p2pd", instance="bad"}', values: 4000-60x60}
      - {series: 'p2pd_backup_overdue{job="p2pd", instance="good"}', values: 0x58 1 1}
      - {series: 'p2pd_backup_overdue{job="p2pd", instance="bad"}', values: 1x60}
      - {series: 'p2pd_warnings{job="p2pd", instance="good", kind="image_space"}', values: 0x58 1 1}
      - {series: 'p2pd_warnings{job="p2pd", instance="bad", kind="image_space"}', values: 1x60}
      - {series: 'p2pd_warnings{job="p2pd", instance="good", kind="ring"}', values: 0x58 1 1}
      - {series: 'p2pd_warnings{job="p2pd", instance="bad", kind="ring"}', values: 1x60}
      - {series: 'p2pd_pulls_total{job="p2pd", instance="good", result="failed"}', values: 0+1x60}
      - {series: 'p2pd_pulls_total{job="p2pd", instance="bad", result="failed"}', values: 0+1x60}
      - {series: 'p2pd_pulls_total{job="p2pd", instance="good", result="ok"}', values: 0+20x60}
      - {series: 'p2pd_pulls_total{job="p2pd", instance="bad", result="ok"}', values: 0+5x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: []}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="PullonceNodeDown", instance="bad"}', value: 1}
          - {labels: '{alertname="PullonceNodeIsolated", instance="bad"}', value: 1}
          - {labels: '{alertname="PullonceAlarm", instance="bad"}', value: 1}
          - {labels: '{alertname="PullonceCatalogUnhealthy", instance="bad"}', value: 1}
          - {labels: '{alertname="PullonceQuorumAtRisk", instance="bad"}', value: 1}
          - {labels: '{alertname="PullonceBlobsUnderReplicated", instance="bad"}', value: 1}
          - {labels: '{alertname="PullonceUpstreamUnreachable", instance="bad"}', value: 1}
          - {labels: '{alertname="PullonceClockSkew", instance="bad"}', value: 1}
          - {labels: '{alertname="PullonceDiskSpaceLow", instance="bad"}', value: 1}
          - {labels: '{alertname="PullonceQuotaLow", instance="bad"}', value: 1}
          - {labels: '{alertname="PullonceEngineProblem", instance="bad"}', value: 1}
          - {labels: '{alertname="PulloncePinExpiringSoon", instance="bad"}', value: 1}
          - {labels: '{alertname="PullonceNoSpaceForImage", instance="bad"}', value: 1}
          - {labels: '{alertname="PullonceBackupOverdue", instance="bad"}', value: 1}
          - {labels: '{alertname="PullonceRingsDiffer", instance="bad"}', value: 1}
          - {labels: '{alertname="PulloncePullsFail", instance="bad"}', value: 1}

  # A host that pulls only during deployments must alert about a single failed deployment.
  - interval: 1m
    input_series:
      - {series: 'p2pd_pulls_total{job="p2pd", instance="rare", result="failed"}', values: 0x9 1x50}
      - {series: 'p2pd_pulls_total{job="p2pd", instance="rare", result="ok"}', values: 0x60}
      - {series: 'p2pd_warnings{job="p2pd", instance="rare", kind="alarm"}', values: 0x9 1x4 0x45}
    promql_expr_test:
      - expr: count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="PullonceAlarm"}', value: 1}
          - {labels: '{alertname="PulloncePullsFail"}', value: 1}
