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
        expr: redlock_failing > 0
        annotations:
          summary: A server is quarantined, or failed in the last minute without recovering.
      - alert: RedlockHolderHung
        # A killed worker can leave an age that no longer changes.
        expr: >
          redlock_oldest_hold_seconds{group!="leader"} > 600
          and changes(redlock_oldest_hold_seconds[5m]) > 0
        annotations:
          summary: 'A lock in group "{{ $labels.group }}" has been held for {{ $value | humanizeDuration }}.'
