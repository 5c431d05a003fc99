# Alerts for Pullonce. They expect one job per farm, with a job name that starts with p2pd. See docs/monitoring.md.
groups:
  - name: pullonce
    rules:
      - alert: PullonceNodeDown
        expr: up{job=~"p2pd.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#unreachable
      - alert: PullonceNodeIsolated
        expr: p2pd_farm_members{state="active"} <= 1 and ignoring (state) p2pd_farm_members{state="gone"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach any other farm member"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#network
      - alert: PullonceAlarm
        expr: p2pd_warnings{kind="alarm"} > 0
        for: 3m # the alarm about a failed pull of a pinned image lasts 5 minutes
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports a problem: run p2pctl status"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#alarm
      - alert: PullonceCatalogUnhealthy
        expr: p2pd_catalog_state{state=~"no_quorum|lost|replica_failed"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a catalog quorum, or its catalog replica has failed"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#catalog
      - alert: PullonceQuorumAtRisk
        expr: p2pd_catalog_failure_tolerance == 0 and p2pd_catalog_voters >= 3 and p2pd_catalog_leader == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports that the catalog will lose its quorum if another voting server fails"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#catalog
      - alert: PullonceBlobsUnderReplicated
        expr: p2pd_hosted_underreplicated_blobs > 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports hosted blobs with too few replicas"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#copies
      - alert: PullonceUpstreamUnreachable
        expr: p2pd_warnings{kind="upstream"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach an upstream"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#upstream
      - alert: PullonceClockSkew
        expr: abs(p2pd_clock_skew_seconds - on (job) group_left quantile by (job) (0.5, p2pd_clock_skew_seconds)) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock on {{ $labels.instance }} differs from the farm's median by more than 60 seconds"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#clock
      - alert: PullonceDiskSpaceLow
        expr: p2pd_warnings{kind="disk"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has less free disk space than cache.min_free"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#disk
      - alert: PullonceQuotaLow
        expr: p2pd_upstream_quota_remaining_pulls < p2pd_upstream_quota_pulls / 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has less than 10% of its pull quota left for {{ $labels.upstream }}"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#quota
      - alert: PullonceEngineProblem
        expr: p2pd_warnings{kind="engine"} > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "A container engine on {{ $labels.instance }} is bypassing the node or is not responding"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#engine
      - alert: PulloncePinExpiringSoon
        expr: bottomk by (job) (1, p2pd_pin_remaining_seconds < 3600)
        labels: {severity: warning}
        annotations:
          summary: "A pin expires within an hour, after which its tag may resolve to a different image"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#pin
      - alert: PullonceNoSpaceForImage
        expr: p2pd_warnings{kind="image_space"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not have enough space for a pinned or running image"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#image_space
      - alert: PullonceBackupOverdue
        expr: p2pd_backup_overdue > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The farm has had no successful backup within backup.max_age"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#backup
      - alert: PullonceRingsDiffer
        expr: p2pd_warnings{kind="ring"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} disagrees with its peers about the hash ring that assigns blobs to nodes"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#ring
      - alert: PulloncePullsFail
        expr: sum by (job, instance) (rate(p2pd_pulls_total{result="failed"}[30m])) > sum by (job, instance) (rate(p2pd_pulls_total[30m])) / 10
        for: 15m # shorter than the window, because a host may pull only during deployments
        labels: {severity: warning}
        annotations:
          summary: "More than 10% of pulls on {{ $labels.instance }} are failing"
          runbook_url: https://github.com/pullonce/pullonce/blob/main/docs/runbook.md#pulls
