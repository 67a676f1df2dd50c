# An example. The targets are the daemons' --metrics addresses.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # Use one job per cluster, with a name that starts with "annulus".
  - job_name: annulus
    static_configs:
      # Servers
      - targets: ["127.0.0.1:9001", "127.0.0.1:9002", "127.0.0.1:9003"]
      # Nodes, relays and applications
      - targets: ["127.0.0.1:9011", "127.0.0.1:9012", "127.0.0.1:9013"]
