apiVersion: v2
name: multiraft
description: A cluster that serves one etcd for each tenant, and replaces lost volumes by itself
version: 0.5.0
# A pod's ordinal is its seat, and Kubernetes has a label for it from 1.28 on.
kubeVersion: ">=1.28.0-0"
annotations:
  # The version of the program's peer protocol. Pods of different versions cannot talk to each other.
  multiraft/peer-protocol: "3"
