# What Prometheus needs to watch EagleDB: add it to its configuration. Each node wants `admin-bind` set to an address that
# Prometheus reaches (and nobody else: the metrics need no password).
rule_files: [alerts.yml]
scrape_configs:
  - job_name: eagledb
    scrape_interval: 10s
    static_configs:
      - targets: ["127.0.0.1:9121"]
