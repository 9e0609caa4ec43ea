"""Configuration of Prometheus, Alertmanager and Grafana for a cluster."""
