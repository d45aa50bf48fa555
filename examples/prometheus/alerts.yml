# Alert rules for diloco-syncer. They expect one target for each syncer shard, in a job named diloco.
groups:
  - name: diloco
    rules:
      - alert: DilocoSyncerDown
        expr: up{job="diloco"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The syncer at {{ $labels.instance }} does not answer."

      # Widen the range if a shard of your run has less than one round in 15 minutes.
      - alert: DilocoNoRounds
        expr: increase(diloco_rounds_total[15m]) == 0 and diloco_uptime_seconds > 900 and diloco_ended == 0 and diloco_paused == 0
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} has merged no round in 15 minutes. `diloco status` shows what it waits for."

      - alert: DilocoLearnerLost
        expr: (diloco_learner_connected == 0 or diloco_learner_stalled == 1) and diloco_learner_finished == 0 unless ignoring (learner) diloco_ended == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Learner {{ $labels.learner }} has been disconnected or stalled for 5 minutes."

      # NaN is the only value that differs from itself.
      - alert: DilocoLossNotFinite
        expr: diloco_learner_loss != diloco_learner_loss
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Learner {{ $labels.learner }} reports a loss that is not finite."

      - alert: DilocoLearnerOutlier
        expr: increase(diloco_learner_outliers_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Learner {{ $labels.learner }} sends much larger updates than the others. The syncer's log has the details."

      - alert: DilocoSyncsTooRare
        expr: diloco_effective_sync_every_steps > 2 * diloco_sync_every_steps and diloco_ended == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} syncs less than half as often as sync_every asks. The syncer's page names the cause."

      - alert: DilocoStorageFailing
        expr: increase(diloco_storage_failures_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} cannot write to its state directory."
