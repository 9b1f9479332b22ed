apiVersion: v2
name: kvstore
description: A replicated key-value store on Multi-Paxos with the etcd v3 API
version: 1.2.0
appVersion: "1.2.0"
kubeVersion: ">=1.28.0-0" # for the pod index label and StatefulSet ordinals
