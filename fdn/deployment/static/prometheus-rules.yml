# Alerting rules for fdn. Give each cluster one job, with `honor_labels: true`.
# No rule here can see a cluster that answers no scrape, so also alert on `up == 0` for that job.
groups:
  - name: fdn
    rules:
      - alert: FdnMemberDown
        expr: max by (job) (fdn_swim_members{status="dead"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} member(s) of {{ $labels.job }} are dead"
          description: "Run `fdn members`."
      - alert: FdnNoLeader
        expr: max by (job) (fdn_raft_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Consensus of {{ $labels.job }} has no leader"
          description: "Run `fdn raft status`."
      - alert: FdnLeaderChanges
        expr: max by (job) (changes(fdn_raft_term[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }} keeps changing"
          description: "Run `fdn journal`."
      - alert: FdnCrashLoop
        expr: max by (job, node) (increase(fdn_node_restarts_total[15m])) >= 3
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} keeps restarting"
          description: "Run `fdn why {{ $labels.node }}`."
      - alert: FdnCallsFail
        expr: >-
          sum by (job, target) (rate(fdn_message_failures_total{kind="call", direction="in"}[5m]))
          / sum by (job, target) (rate(fdn_messages_total{kind="call", direction="in"}[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls of {{ $labels.target }} fail"
          description: "Run `fdn errors`."
      - alert: FdnLoopLags
        expr: histogram_quantile(0.99, sum by (job, node, le) (rate(fdn_loop_lag_seconds_bucket[5m]))) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The event loop of {{ $labels.node }} is blocked"
          description: "Run `fdn debug stacks --all`."
      - alert: FdnTasksWait
        expr: max by (job, task) (fdn_task_oldest_waiting_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A task {{ $labels.task }} has waited for {{ $value | humanizeDuration }}"
          description: "Run `fdn task ls`."
      - alert: FdnConsumerLags
        expr: max by (job, stream, group) (fdn_consumer_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} is {{ $value | humanizeDuration }} behind in {{ $labels.stream }}"
          description: "Run `fdn stream info {{ $labels.stream }}`."
      - alert: FdnDeadLetters
        expr: max by (job, stream, group) (fdn_consumer_dead_letters) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} has {{ $value }} dead letter(s) in {{ $labels.stream }}"
          description: "Run `fdn stream info {{ $labels.stream }}`."
      - alert: FdnQueueWaits
        expr: max by (job, queue) (fdn_queue_oldest_age_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "An item of {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}"
          description: "Run `fdn problems`."
      - alert: FdnDiskFills
        expr: max by (job, node) (1 - fdn_disk_free_bytes / fdn_disk_size_bytes) > 0.9
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.node }} is {{ $value | humanizePercentage }} full"
          description: "Run `fdn doctor --all`."
      - alert: FdnDescriptorsRunOut
        expr: max by (job, node) (fdn_process_open_fds / fdn_process_max_fds) > 0.9
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} uses {{ $value | humanizePercentage }} of its descriptors"
          description: "Run `fdn doctor --all`."
