# Tests of the rules: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a leader without a majority has no quorum, although its follower still hears it
    interval: 1m
    input_series:
      - { series: 'octopii_has_quorum{job="octopii",instance="a"}', values: 1 0 0 }
      - { series: 'octopii_is_leader{job="octopii",instance="a"}', values: 1 1 1 }
      - { series: 'octopii_has_quorum{job="octopii",instance="b"}', values: 1 1 1 }
      - { series: 'octopii_is_leader{job="octopii",instance="b"}', values: 0 0 0 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 0m, exp_samples: [] }
      - expr: count by (job) (ALERTS{alertname="OctopiiNoQuorum",alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{job="octopii"}', value: 1 }]

  - name: a former leader behind a partition is only cut off
    interval: 1m
    input_series:
      - { series: 'octopii_has_quorum{job="octopii",instance="a"}', values: 0x5 }
      - { series: 'octopii_is_leader{job="octopii",instance="a"}', values: 1x5 }
      - { series: 'octopii_has_quorum{job="octopii",instance="b"}', values: 1x5 }
      - { series: 'octopii_is_leader{job="octopii",instance="b"}', values: 1x5 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS)
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="OctopiiNodeCutOff",instance="a"}', value: 1 }]

  - name: each other rule fires for a sick node, and none for a healthy one
    interval: 1m
    input_series:
      - { series: 'up{job="octopii",instance="sick"}', values: 0x40 }
      - { series: 'up{job="other",instance="healthy"}', values: 0x40 }
      - { series: 'octopii_leader_changes_total{job="octopii-sick"}', values: 0+1x40 }
      - { series: 'octopii_leader_changes_total{job="octopii-healthy"}', values: 7x40 }
      - { series: 'octopii_member_lag_entries{instance="sick"}', values: 20000x40 }
      - { series: 'octopii_member_lag_entries{instance="healthy"}', values: 30x40 }
      - { series: 'octopii_store_room_bytes{instance="sick"}', values: 0x40 }
      - { series: 'octopii_store_room_bytes{instance="healthy"}', values: 1e9x40 }
      - { series: 'octopii_store_refuses_writes{instance="sick"}', values: 1x40 }
      - { series: 'octopii_store_refuses_writes{instance="healthy"}', values: 0x40 }
      - { series: 'octopii_member_differs{member="2"}', values: 1x40 }
      - { series: 'octopii_member_differs{member="3"}', values: 0x40 }
      - { series: 'octopii_member_reverted{member="2"}', values: 1x40 }
      - { series: 'octopii_member_reverted{member="3"}', values: 0x40 }
      - { series: 'octopii_member_revoked{member="2"}', values: 1x40 }
      - { series: 'octopii_member_revoked{member="3"}', values: 0x40 }
      - { series: 'octopii_member_refused{member="2"}', values: 1x40 }
      - { series: 'octopii_member_refused{member="3"}', values: 0x40 }
      - { series: 'octopii_sync_stall_seconds{instance="sick"}', values: 0+60x40 }
      - { series: 'octopii_sync_stall_seconds{instance="healthy"}', values: 0.2x40 }
      - { series: 'octopii_http_tokens_expiring{job="octopii-sick"}', values: 2x40 }
      - { series: 'octopii_http_tokens_expiring{job="octopii-healthy"}', values: 0x40 }
      - { series: 'octopii_certificates_expiring{job="octopii-sick"}', values: 1x40 }
      - { series: 'octopii_certificates_expiring{job="octopii-healthy"}', values: 0x40 }
      - { series: 'octopii_disk_free_bytes{instance="sick"}', values: 5e10-1e9x40 }
      - { series: 'octopii_disk_free_bytes{instance="healthy"}', values: 5e10-1e6x40 }
      - { series: 'octopii_sync_duration_seconds_bucket{instance="sick",le="0.5"}', values: 0+10x40 }
      - { series: 'octopii_sync_duration_seconds_bucket{instance="sick",le="1"}', values: 0+20x40 }
      - { series: 'octopii_sync_duration_seconds_bucket{instance="sick",le="+Inf"}', values: 0+20x40 }
      - { series: 'octopii_disk_answers{instance="healthy"}', values: 1x40 }
      - { series: 'octopii_transfers_total{instance="sick",result="failed"}', values: 0+1x40 }
      - { series: 'octopii_transfers_total{instance="sick",result="completed"}', values: 0+1x40 }
      - { series: 'octopii_transfers_total{instance="healthy",result="failed"}', values: 0+1x40 }
      - { series: 'octopii_transfers_total{instance="healthy",result="completed"}', values: 0+100x40 }
      - { series: 'octopii_limit_hits_total{instance="sick"}', values: 0+1x40 }
      - { series: 'octopii_limit_hits_total{instance="healthy"}', values: 9x40 }
      - { series: 'octopii_release_versions_without_majority{job="octopii-sick"}', values: 1x40 }
      - { series: 'octopii_release_versions_without_majority{job="octopii-healthy"}', values: 0x40 }
      - { series: 'octopii_release_followers{job="octopii-sick",state="failing"}', values: 1x40 }
      - { series: 'octopii_release_followers{job="octopii-healthy",state="failing"}', values: 0x40 }
      - { series: 'octopii_release_followers{job="octopii-healthy",state="ok"}', values: 9x40 }
      - { series: 'octopii_release_rollouts{job="octopii-sick",state="halted"}', values: 1x40 }
      - { series: 'octopii_release_rollouts{job="octopii-healthy",state="halted"}', values: 0x40 }
      - { series: 'octopii_release_rollouts{job="octopii-healthy",state="running"}', values: 1x40 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="OctopiiNodeDown",instance="sick"}', value: 1 }
          - { labels: '{alertname="OctopiiFrequentElections"}', value: 1 }
          - { labels: '{alertname="OctopiiMemberLags",instance="sick"}', value: 1 }
          - { labels: '{alertname="OctopiiStoreFull",instance="sick"}', value: 1 }
          - { labels: '{alertname="OctopiiWritesRefused",instance="sick"}', value: 1 }
          - { labels: '{alertname="OctopiiMembersDiffer"}', value: 1 }
          - { labels: '{alertname="OctopiiMemberReverted"}', value: 1 }
          - { labels: '{alertname="OctopiiMemberRevoked"}', value: 1 }
          - { labels: '{alertname="OctopiiCertificateRefused"}', value: 1 }
          - { labels: '{alertname="OctopiiDiskHangs",instance="sick"}', value: 1 }
          - { labels: '{alertname="OctopiiTokensExpire"}', value: 1 }
          - { labels: '{alertname="OctopiiCertificatesExpire"}', value: 1 }
          - { labels: '{alertname="OctopiiDiskLow",instance="sick"}', value: 1 }
          - { labels: '{alertname="OctopiiSlowDisk",instance="sick"}', value: 1 }
          - { labels: '{alertname="OctopiiTransfersFail",instance="sick"}', value: 1 }
          - { labels: '{alertname="OctopiiLimitReached",instance="sick"}', value: 1 }
          - { labels: '{alertname="OctopiiReleaseLacksCopies"}', value: 1 }
          - { labels: '{alertname="OctopiiFollowersFail"}', value: 1 }
          - { labels: '{alertname="OctopiiRolloutHalted"}', value: 1 }
