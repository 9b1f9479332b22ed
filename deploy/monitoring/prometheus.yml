# Monitors the cluster that `kv-cluster up` starts. For another cluster, list the address of every node.
# If the cluster uses TLS, list the addresses that the nodes have in --listen-metrics-urls.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: kvstore
    static_configs:
      - targets: ["127.0.0.1:2379", "127.0.0.1:2389", "127.0.0.1:2399"]
