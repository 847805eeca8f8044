# Alert rules for Prometheus (docs/operations/metrics.md). Test them with `promtool test rules deploy/alerts_test.yaml`.
# Metadata nodes with the same labels `namespace` and `job` count as one cluster. All but its leader report 0.
groups:
  - name: torchfs
    rules:
      # The range keeps a cluster in view when none of its metadata nodes can be scraped.
      - alert: TorchFSNoLeader
        expr: |
          count by (namespace, job) (last_over_time(torchfs_meta_is_leader[1d]))
            unless max by (namespace, job) (torchfs_meta_is_leader) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No metadata node leads, so programs wait for the file system.
          description: Start a quorum (more than half) of the metadata nodes. Their logs tell what they wait for.
      - alert: TorchFSDataLoss
        expr: max by (namespace, job) (torchfs_meta_verdict) == 3
        labels: {severity: critical}
        annotations:
          summary: Some files cannot be restored.
          description: List them with `torchfs status --files`, and write them again from their source.
      - alert: TorchFSFilesUnreadable
        expr: max by (namespace, job) (torchfs_meta_verdict) == 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Some files cannot be read until more storage nodes are up.
          description: Start the nodes that `torchfs status` names. Do not remove them or their disks.
      # Longer than the restart of a node, and than the ten minutes after which repair begins.
      - alert: TorchFSFilesAtRisk
        expr: max by (namespace, job) (torchfs_meta_verdict) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The cluster lacks redundancy, or has no free space for any file.
          description: Run `torchfs status`, which names the cause and what repair waits for.
      - alert: TorchFSStorageNodeDown
        expr: max by (namespace, job) (torchfs_meta_storage_nodes_down) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Storage nodes that are down: {{ $value }}."
          description: Start the nodes that `torchfs status` names, or remove them for good with `torchfs node rm`.
      - alert: TorchFSMetadataNodeDown
        expr: max by (namespace, job) (torchfs_meta_metadata_nodes_down) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Metadata nodes that are down: {{ $value }}."
          description: Start or replace the nodes that `torchfs status` names. Without a quorum, the cluster stops.
      - alert: TorchFSStorageNearlyFull
        expr: torchfs_store_used_bytes / torchfs_store_capacity_bytes > 0.85
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Storage node {{ $labels.node }} is {{ $value | humanizePercentage }} full.
          description: Delete files or snapshots, or add storage nodes. If other nodes have free space, run `torchfs rebalance`.
      - alert: TorchFSMetadataDiskNearlyFull
        expr: max by (namespace, job) (torchfs_meta_fullest_disk_ratio) >= 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of a metadata node is {{ $value | humanizePercentage }} full.
          description: Enlarge the disk of the node that `torchfs status` names, or free space on it.
      # The counter may appear only with the first damaged shard, where `increase` sees nothing.
      - alert: TorchFSDamagedShards
        expr: |
          increase(torchfs_store_damaged_shards_total[1h]) > 0
            or (torchfs_store_damaged_shards_total > 0 unless last_over_time(torchfs_store_damaged_shards_total[1d] offset 1h))
        labels: {severity: warning}
        annotations:
          summary: The storage node at {{ $labels.instance }} has found damaged shards.
          description: >-
            Repair restores them. Check the disk of this node, and empty it with `torchfs node drain` if it fails. If its log
            reports wrong parity, check the machines that write instead.
      - alert: TorchFSBackupOld
        expr: max by (namespace, job) (torchfs_meta_backup_age_seconds) > 25 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The latest backup of the metadata is {{ $value | humanizeDuration }} old.
          description: Check the job that runs `torchfs meta backup`.
      # The range bridges elections.
      - alert: TorchFSNoBackup
        expr: min by (namespace, job) (min_over_time(torchfs_meta_backup_age_seconds[5m])) < 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: The metadata has no backup, so the loss of its disks would lose all files.
          description: Run `torchfs meta backup` regularly, and keep the file on another machine.
      - alert: TorchFSBackupIncomplete
        expr: max by (namespace, job) (torchfs_meta_backup_lost_data) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The latest backup names deleted files or old copies that have lost shards.
          description: Run `torchfs meta backup`. If this returns, back up more often or add storage nodes.
      - alert: TorchFSCertificateExpires
        expr: torchfs_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The certificate at {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          description: Read the log of that process, which says why the renewal fails.
      - alert: TorchFSFrequentElections
        expr: max by (namespace, job) (changes(torchfs_meta_term[30m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The metadata nodes elect a leader again and again, and programs pause each time.
          description: Check the network between the metadata nodes, the latency of their disks, and their processor limits.
      # Needs the metrics of the kubelets and of kube-state-metrics.
      - alert: TorchFSClaimNearlyFull
        expr: |
          max by (namespace, persistentvolumeclaim) (
            kubelet_volume_stats_used_bytes / kubelet_volume_stats_capacity_bytes > 0.9
              or kubelet_volume_stats_inodes_used / kubelet_volume_stats_inodes > 0.9
          ) and on (namespace, persistentvolumeclaim) (
            kube_persistentvolumeclaim_info and on (volumename)
              label_replace(kube_persistentvolume_info{csi_driver="csi.torchfs.io"}, "volumename", "$1", "persistentvolume", "(.*)")
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The claim {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} is {{ $value | humanizePercentage }} full.
          description: Raise the storage of the claim, which also permits more files, or delete some.
      - alert: TorchFSMountDown
        expr: up == 0 and on (job, instance) last_over_time(torchfs_mount_opens_total[1d])
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The mount at {{ $labels.instance }} does not answer, so its programs wait or fail.
          description: Read its log. In Kubernetes, `kubectl describe` its pod.
      - alert: TorchFSCacheDiskSetAside
        expr: torchfs_cache_disk_set_aside > 0
        labels: {severity: warning}
        annotations:
          summary: The cache's disk at {{ $labels.instance }} fails, so nothing new is cached there.
          description: Run `torchfs stats` on that machine for the cause, and replace the disk.
      # The counter may appear only with the first restart.
      - alert: TorchFSMountRestarted
        expr: |
          increase(torchfs_mount_restarts_total{cause!="upgrade"}[30m]) > 0
            or (torchfs_mount_restarts_total{cause!="upgrade"} > 0 unless last_over_time(torchfs_mount_restarts_total[1d] offset 30m))
        labels: {severity: warning}
        annotations:
          summary: "The server of the mount at {{ $labels.instance }} was restarted. Cause: {{ $labels.cause }}."
          description: Read its log. After a kill for memory, give it more.
      - alert: TorchFSMountFailing
        expr: |
          sum by (job, instance) (rate(torchfs_client_request_failures_total{request=~".*_read"}[5m])) > 0
            and on (job, instance) torchfs_mount_opens_total
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Requests of the mount at {{ $labels.instance }} keep failing.
          description: Read its log, and run `torchfs status`. Check its credentials and its network.
