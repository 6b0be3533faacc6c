# Alert rules for Prometheus; see ../operations/monitoring.md. Give each cluster a job with a name that begins with "octopii".
groups:
  - name: octopii
    rules:
      # A leader without a majority still calls its followers. Its own view therefore comes first.
      - alert: OctopiiNoQuorum
        expr: >
          (max by (job) (octopii_has_quorum and octopii_is_leader == 1) or max by (job) (octopii_has_quorum)) == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "The cluster {{ $labels.job }} has no quorum, so reads and writes fail."
          description: "Run `octopii cluster status`, which names the cause."

      - alert: OctopiiNodeDown
        expr: up{job=~"octopii.*"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The node {{ $labels.instance }} does not answer."
          description: "Start it again, or replace it with `octopii cluster replace`."

      - alert: OctopiiNodeCutOff
        expr: octopii_has_quorum == 0 and on (job) max by (job) (octopii_has_quorum) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The node {{ $labels.instance }} runs, but reaches no leader."
          description: "Its route /ready names the reason. Check the UDP path to the other members."

      - alert: OctopiiFrequentElections
        expr: max by (job) (increase(octopii_leader_changes_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "The cluster {{ $labels.job }} has changed its leader more than 5 times in 15 minutes."
          description: "Check the load, the disks and the round trips of the members."

      - alert: OctopiiMemberLags
        expr: octopii_member_lag_entries > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The member {{ $labels.member }} of {{ $labels.job }} lacks more than 10,000 entries."
          description: "Check that it runs, and that its disk and its network keep up."

      - alert: OctopiiStoreFull
        expr: octopii_store_room_bytes == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full. The node falls behind, or the store refuses to grow."
          description: "Delete keys, or free some disk space."

      - alert: OctopiiWritesRefused
        expr: octopii_store_refuses_writes == 1
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "The store of {{ $labels.job }} refuses writes."
          description: "`octopii cluster status` names the full disk. Delete keys, or free some space there."

      - alert: OctopiiMembersDiffer
        expr: max by (job, member) (octopii_member_differs) == 1
        labels: { severity: critical }
        annotations:
          summary: "The member {{ $labels.member }} of {{ $labels.job }} has applied other commands than another member."
          description: "`octopii cluster status` names the next step, and docs/operations/repair.md the repair."

      - alert: OctopiiMemberReverted
        expr: max by (job, member) (octopii_member_reverted) == 1
        labels: { severity: critical }
        annotations:
          summary: "The member {{ $labels.member }} of {{ $labels.job }} has lost log entries that it had acknowledged."
          description: "It was started from a copy of its data, or its disk ignores fsync. Replace the node."

      - alert: OctopiiMemberRevoked
        expr: max by (job, member) (octopii_member_revoked) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The member {{ $labels.member }} of {{ $labels.job }} is revoked, so it cannot take part."
          description: "Use `octopii cluster replace` or `octopii cluster remove`."

      - alert: OctopiiCertificateRefused
        expr: octopii_member_refused == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A certificate is refused between {{ $labels.instance }} and the member {{ $labels.member }}."
          description: "`octopii cluster status` has the reason. Compare expiry dates, clocks and trusted authorities."

      - alert: OctopiiTokensExpire
        expr: max by (job) (octopii_http_tokens_expiring) > 0
        for: 30m
        labels: { severity: info }
        annotations:
          summary: "HTTP tokens of {{ $labels.job }} expire within 7 days."
          description: "`octopii http-token list` names them. Create new ones, and revoke the old ones."

      - alert: OctopiiCertificatesExpire
        expr: max by (job) (octopii_certificates_expiring) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Certificates of nodes, HTTP ports or clients of {{ $labels.job }} expire soon."
          description: "`octopii cluster status` names them. Issue new ones."

      - alert: OctopiiDiskLow
        expr: >
          octopii_disk_free_bytes < 2 ^ 30
          or (octopii_disk_free_bytes and predict_linear(octopii_disk_free_bytes[1h], 4 * 3600) < 0)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.directory }} directory of {{ $labels.instance }} has under 1 GiB free, or fills within 4 hours."
          description: "Free some disk space."

      # A sync that never ends is missing from the histogram of the next rule.
      - alert: OctopiiDiskHangs
        expr: octopii_sync_stall_seconds > 10
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} has completed no fsync for more than 10 s."
          description: "Writes stop if this happens on a majority of the voters. Check the disk."

      - alert: OctopiiSlowDisk
        expr: histogram_quantile(0.99, rate(octopii_sync_duration_seconds_bucket[5m])) > 0.5 or octopii_disk_answers == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} takes more than 500 ms."
          description: "Writes wait for it. Check the disk, and other programs that use it."

      - alert: OctopiiTransfersFail
        expr: >
          sum without (result) (rate(octopii_transfers_total{result="failed"}[15m]))
          / sum without (result) (rate(octopii_transfers_total[15m])) > 0.25
        for: 20m
        labels: { severity: warning }
        annotations:
          summary: "More than a quarter of the transfers {{ $labels.direction }} by {{ $labels.instance }} fail."
          description: "The senders print the causes."

      - alert: OctopiiLimitReached
        expr: rate(octopii_limit_hits_total[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The node {{ $labels.instance }} keeps reaching its limit {{ $labels.limit }}."
          description: "docs/reference/metrics.md names the setting for each limit."

      - alert: OctopiiReleaseLacksCopies
        expr: max by (job) (octopii_release_versions_without_majority) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "No majority of the voters of {{ $labels.job }} holds a version of a release."
          description: "The status page names the release, and `octopii release status` the errors of the members."

      - alert: OctopiiFollowersFail
        expr: max by (job) (octopii_release_followers{state="failing"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Followers of a release of {{ $labels.job }} report errors."
          description: "The status page names the release, and `octopii release status` the errors of the followers."

      - alert: OctopiiRolloutHalted
        expr: max by (job) (octopii_release_rollouts{state="halted"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A rollout of {{ $labels.job }} has halted, and its followers run different versions."
          description: "The status page names the release, and `octopii release status` the follower that has failed."
