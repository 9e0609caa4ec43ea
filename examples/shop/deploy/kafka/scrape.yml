# An entry for scrape_configs in the exported prometheus.yml, whose own interval of 10 s is too long for this alert.
- job_name: shop-slot
  scrape_interval: 2s
  scheme: https
  tls_config: {ca_file: holdfast-targets/main.crt}
  file_sd_configs:
    - files: [holdfast-targets/main.yml]
  relabel_configs:
    - {source_labels: [process], regex: agent, action: keep}
    - {target_label: job, replacement: shop-slot}
  metric_relabel_configs:
    - {source_labels: [__name__], regex: holdfast_slot_unconfirmed_seconds, action: keep}
