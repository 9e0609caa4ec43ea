apiVersion: v2
name: holdfast
description: A PostgreSQL cluster with automatic failover, behind proxies that hold its clients
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.31.0-0"
