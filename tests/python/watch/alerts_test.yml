# For `promtool test rules`. Shard 0 has every fault. Shard 1 is healthy, and the run of shard 2 has ended.
rule_files: [../../../examples/prometheus/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="diloco",shard="0"}', values: 0x20}
      - {series: 'up{job="diloco",shard="1"}', values: 1x20}
      - {series: 'diloco_rounds_total{shard="0"}', values: 7x20}
      - {series: 'diloco_rounds_total{shard="1"}', values: 0+5x20}
      - {series: 'diloco_rounds_total{shard="2"}', values: 7x20}
      - {series: 'diloco_uptime_seconds{shard="0"}', values: 0+60x20}
      - {series: 'diloco_uptime_seconds{shard="1"}', values: 0+60x20}
      - {series: 'diloco_uptime_seconds{shard="2"}', values: 0+60x20}
      - {series: 'diloco_ended{shard="0"}', values: 0x20}
      - {series: 'diloco_ended{shard="1"}', values: 0x20}
      - {series: 'diloco_ended{shard="2"}', values: 1x20}
      - {series: 'diloco_paused{shard="0"}', values: 0x20}
      - {series: 'diloco_paused{shard="1"}', values: 0x20}
      - {series: 'diloco_paused{shard="2"}', values: 0x20}
      - {series: 'diloco_learner_connected{shard="0",learner="killed"}', values: 0x20}
      - {series: 'diloco_learner_finished{shard="0",learner="killed"}', values: 0x20}
      - {series: 'diloco_learner_stalled{shard="0",learner="frozen"}', values: 1x20}
      - {series: 'diloco_learner_finished{shard="0",learner="frozen"}', values: 0x20}
      - {series: 'diloco_learner_connected{shard="1",learner="drained"}', values: 0x20}
      - {series: 'diloco_learner_finished{shard="1",learner="drained"}', values: 1x20}
      - {series: 'diloco_learner_connected{shard="2",learner="done"}', values: 0x20}
      - {series: 'diloco_learner_finished{shard="2",learner="done"}', values: 0x20}
      - {series: 'diloco_learner_loss{shard="0",learner="diverged"}', values: NaN+0x20}
      - {series: 'diloco_learner_loss{shard="1",learner="well"}', values: 2.5x20}
      - {series: 'diloco_learner_outliers_total{shard="0",learner="flipped"}', values: 0x10 1x9}
      - {series: 'diloco_learner_outliers_total{shard="1",learner="mended"}', values: 3x20}
      - {series: 'diloco_effective_sync_every_steps{shard="0"}', values: 70x20}
      - {series: 'diloco_effective_sync_every_steps{shard="1"}', values: 40x20}
      - {series: 'diloco_sync_every_steps{shard="0"}', values: 30x20}
      - {series: 'diloco_sync_every_steps{shard="1"}', values: 30x20}
      - {series: 'diloco_storage_failures_total{shard="0"}', values: 0+1x20}
      - {series: 'diloco_storage_failures_total{shard="1"}', values: 3x20}
    promql_expr_test:
      - expr: count by (alertname, shard, learner) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="DilocoSyncerDown",shard="0"}', value: 1}
          - {labels: '{alertname="DilocoNoRounds",shard="0"}', value: 1}
          - {labels: '{alertname="DilocoLearnerLost",shard="0",learner="killed"}', value: 1}
          - {labels: '{alertname="DilocoLearnerLost",shard="0",learner="frozen"}', value: 1}
          - {labels: '{alertname="DilocoLossNotFinite",shard="0",learner="diverged"}', value: 1}
          - {labels: '{alertname="DilocoLearnerOutlier",shard="0",learner="flipped"}', value: 1}
          - {labels: '{alertname="DilocoSyncsTooRare",shard="0"}', value: 1}
          - {labels: '{alertname="DilocoStorageFailing",shard="0"}', value: 1}
