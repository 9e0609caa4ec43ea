groups:
  - name: shop-pipeline
    interval: 1s
    rules:
      # The heartbeat makes a working connector confirm a new position about once a second, even without orders.
      - alert: ShopPipelineStopped
        expr: |
          max(holdfast_slot_unconfirmed_seconds{job="shop-slot", slot="shop"}) > 5
          or absent_over_time(holdfast_slot_unconfirmed_seconds{job="shop-slot", slot="shop"}[8s])
        labels: {service: shop, severity: critical}
        annotations:
          summary: Orders do not reach Kafka.
          runbook: holdfast manual runbooks/cdc-gap
