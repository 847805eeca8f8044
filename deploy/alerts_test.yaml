# Tests of the alert rules: promtool test rules deploy/alerts_test.yaml
# `1x5` is six samples of 1, a minute apart.
rule_files: [chart/files/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a change of the leader and a short restart are no alert
    interval: 1m
    input_series:
      - {series: 'torchfs_meta_is_leader{node="1"}', values: 1x4 0x15}
      - {series: 'torchfs_meta_is_leader{node="2"}', values: 0x5 1x14}
      - {series: 'torchfs_meta_verdict{node="2"}', values: 0x5 1x2 0x11}
      - {series: 'torchfs_meta_storage_nodes_down{node="2"}', values: 0x5 1x2 0x11}
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 8m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples: []

  - name: another cluster's leader does not count
    interval: 1m
    input_series:
      - {series: 'torchfs_meta_is_leader{node="1", namespace="a"}', values: 1x1 0x4 1x4}
      - {series: 'torchfs_meta_is_leader{node="1", namespace="b"}', values: 1x11}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="TorchFSNoLeader"}', value: 1}
      - expr: *firing
        eval_time: 8m
        exp_samples: []

  - name: all metadata nodes vanish
    interval: 1m
    input_series:
      - {series: 'torchfs_meta_is_leader{node="1"}', values: 1x1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="TorchFSNoLeader"}', value: 1}
      - expr: *firing
        eval_time: 120m
        exp_samples:
          - {labels: '{alertname="TorchFSNoLeader"}', value: 1}

  - name: files get worse, and then well
    interval: 1m
    input_series:
      - {series: 'torchfs_meta_verdict{node="1"}', values: 1x19 2x4 3x4 0x4}
      - {series: 'torchfs_meta_verdict{node="2"}', values: 0x34}
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="TorchFSFilesAtRisk"}', value: 1}
      - expr: *firing
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="TorchFSFilesUnreadable"}', value: 1}
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="TorchFSDataLoss"}', value: 1}
      - expr: *firing
        eval_time: 31m
        exp_samples: []

  - name: nodes are down and return
    interval: 1m
    input_series:
      - {series: 'torchfs_meta_storage_nodes_down{node="1"}', values: 2x9 0x9}
      - {series: 'torchfs_meta_metadata_nodes_down{node="1"}', values: 1x9 0x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="TorchFSStorageNodeDown"}', value: 1}
          - {labels: '{alertname="TorchFSMetadataNodeDown"}', value: 1}
      - expr: *firing
        eval_time: 11m
        exp_samples: []

  - name: disks fill and are freed
    interval: 1m
    input_series:
      - {series: 'torchfs_store_used_bytes{node="4"}', values: 90x14 50x9}
      - {series: 'torchfs_store_capacity_bytes{node="4"}', values: 100x24}
      - {series: 'torchfs_store_used_bytes{node="5"}', values: 85x24}
      - {series: 'torchfs_store_capacity_bytes{node="5"}', values: 100x24}
      - {series: 'torchfs_meta_fullest_disk_ratio{node="1"}', values: 0.8x14 0.5x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="TorchFSStorageNearlyFull"}', value: 1}
          - {labels: '{alertname="TorchFSMetadataDiskNearlyFull"}', value: 1}
      - expr: *firing
        eval_time: 16m
        exp_samples: []
    alert_rule_test:
      - alertname: TorchFSStorageNearlyFull
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, node: "4"}
            exp_annotations:
              summary: Storage node 4 is 90% full.
              description: Delete files or snapshots, or add storage nodes. If other nodes have free space, run `torchfs rebalance`.

  - name: the first damaged shard counts, and so does a later one
    interval: 1m
    input_series:
      - {series: 'torchfs_store_damaged_shards_total{instance="s1"}', values: _x5 1x94 2x99}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="TorchFSDamagedShards"}', value: 1}
      - expr: *firing
        eval_time: 80m
        exp_samples: []
      - expr: *firing
        eval_time: 101m
        exp_samples:
          - {labels: '{alertname="TorchFSDamagedShards"}', value: 1}
      - expr: *firing
        eval_time: 180m
        exp_samples: []

  - name: elections repeat
    interval: 1m
    input_series:
      - {series: 'torchfs_meta_term{node="1"}', values: 1+1x15 16x60}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TorchFSFrequentElections"}', value: 1}
      - expr: *firing
        eval_time: 60m
        exp_samples: []

  - name: only claims of TorchFS count, by their bytes or their files
    interval: 1m
    input_series:
      - {series: 'kubelet_volume_stats_used_bytes{namespace="a", persistentvolumeclaim="runs", node="1"}', values: 95x9 10x19}
      - {series: 'kubelet_volume_stats_capacity_bytes{namespace="a", persistentvolumeclaim="runs", node="1"}', values: 100x29}
      - {series: 'kubelet_volume_stats_inodes_used{namespace="a", persistentvolumeclaim="runs", node="1"}', values: 1x19 99x9}
      - {series: 'kubelet_volume_stats_inodes{namespace="a", persistentvolumeclaim="runs", node="1"}', values: 100x29}
      - {series: 'kube_persistentvolumeclaim_info{namespace="a", persistentvolumeclaim="runs", volumename="pvc-1"}', values: 1x29}
      - {series: 'kube_persistentvolume_info{persistentvolume="pvc-1", csi_driver="csi.torchfs.io"}', values: 1x29}
      - {series: 'kubelet_volume_stats_used_bytes{namespace="a", persistentvolumeclaim="disk"}', values: 95x29}
      - {series: 'kubelet_volume_stats_capacity_bytes{namespace="a", persistentvolumeclaim="disk"}', values: 100x29}
      - {series: 'kube_persistentvolumeclaim_info{namespace="a", persistentvolumeclaim="disk", volumename="pvc-2"}', values: 1x29}
      - {series: 'kube_persistentvolume_info{persistentvolume="pvc-2", csi_driver="other"}', values: 1x29}
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="TorchFSClaimNearlyFull"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples: []
      - expr: *firing
        eval_time: 27m
        exp_samples:
          - {labels: '{alertname="TorchFSClaimNearlyFull"}', value: 1}

  - name: a mount stops answering, one fails, and one ends with its pod
    interval: 1m
    input_series:
      - {series: 'up{instance="m1"}', values: 1x2 0x5 1x20}
      - {series: 'torchfs_mount_opens_total{instance="m1"}', values: 0x2 stale _x4 0x20}
      - {series: 'torchfs_mount_opens_total{instance="m2"}', values: 0x29}
      - {series: 'torchfs_client_request_failures_total{instance="m2", request="storage_read"}', values: 0+3x29}
      - {series: 'up{instance="m3"}', values: 1x2 0 stale}
      - {series: 'torchfs_mount_opens_total{instance="m3"}', values: 0x2 stale}
      - {series: 'up{instance="other"}', values: 0x29}
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="TorchFSMountDown"}', value: 1}
      - expr: *firing
        eval_time: 12m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TorchFSMountFailing"}', value: 1}

  - name: a restart of a mount counts, unless it is an upgrade
    interval: 1m
    input_series:
      - {series: 'torchfs_mount_restarts_total{instance="m1", cause="memory"}', values: _x5 1x44 2x9}
      - {series: 'torchfs_mount_restarts_total{instance="m1", cause="upgrade"}', values: 0+1x59}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples: &restarted
          - {labels: '{alertname="TorchFSMountRestarted"}', value: 1}
      - expr: *firing
        eval_time: 45m
        exp_samples: []
      - expr: *firing
        eval_time: 52m
        exp_samples: *restarted

  - name: a cache's disk counts while it is set aside
    interval: 1m
    input_series:
      - {series: 'torchfs_cache_disk_set_aside{instance="m1"}', values: 0x4 1x4 0x4}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="TorchFSCacheDiskSetAside"}', value: 1}
      - expr: *firing
        eval_time: 12m
        exp_samples: []

  - name: backups and certificates age, and a new backup ends their alerts
    interval: 1m
    input_series:
      - {series: 'torchfs_meta_backup_age_seconds{job="a", node="1"}', values: 0+60x1519 0+60x20}
      - {series: 'torchfs_meta_backup_lost_data{job="a", node="1"}', values: 0x1499 1x19 0x20}
      - {series: 'torchfs_meta_backup_age_seconds{job="b", node="1"}', values: -1x1519 0+60x20}
      - {series: 'torchfs_meta_backup_age_seconds{job="b", node="2"}', values: 0x1540}
      - {series: 'torchfs_certificate_expiry_timestamp_seconds{instance="m1"}', values: 2678400x1540}
    promql_expr_test:
      - expr: *firing
        eval_time: 23h
        exp_samples: []
      - expr: *firing
        eval_time: 1515m
        exp_samples:
          - {labels: '{alertname="TorchFSBackupOld"}', value: 1}
          - {labels: '{alertname="TorchFSNoBackup"}', value: 1}
          - {labels: '{alertname="TorchFSBackupIncomplete"}', value: 1}
          - {labels: '{alertname="TorchFSCertificateExpires"}', value: 1}
      - expr: *firing
        eval_time: 1535m
        exp_samples:
          - {labels: '{alertname="TorchFSCertificateExpires"}', value: 1}
