groups:
  - name: redlock
    rules:
      - alert: RedlockLeaseLost
        expr: increase(redlock_lost_total[5m]) > 0
        annotations:
          summary: A holder may have kept working without its lock.
      - alert: RedlockUnavailable
        expr: increase(redlock_calls_total{outcome="unavailable"}[5m]) > 0
        annotations:
          summary: Calls gave up without a majority of servers.
      - alert: RedlockServerFailing
        expr: time() - redlock_last_failure_timestamp_seconds < 120
        annotations:
          summary: A server is quarantined, or has failed in the last few minutes.
      - alert: RedlockHolderHung
        expr: >
          redlock_oldest_hold_seconds{group!="leader", exported_group!="leader"} > 600
          and changes(redlock_oldest_hold_seconds[5m]) > 0
        annotations:
          summary: 'A lock in group "{{ or $labels.exported_group $labels.group }}" has been held for {{ $value | humanizeDuration }}.'
      - alert: RedlockHolderSilent
        expr: >
          redlock_oldest_hold_seconds{group!="leader", exported_group!="leader"} > 600
          and changes(redlock_oldest_hold_seconds[5m]) == 0
        for: 5m
        annotations:
          summary: A killed or frozen worker's hold hides younger ones in group "{{ or $labels.exported_group $labels.group }}".
          runbook: docs/runbook.md#a-killed-or-frozen-worker
