apiVersion: v2
name: torchfs
description: A distributed file system for machine-learning training data, with a CSI driver
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.29.0-0"
