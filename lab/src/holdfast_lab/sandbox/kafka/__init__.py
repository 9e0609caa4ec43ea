"""Apache Kafka, Kafka Connect and Debezium on loopback, for drills and tests."""
