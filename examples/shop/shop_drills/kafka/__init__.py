"""The pipeline from the outbox through Debezium and Kafka to the consumers, and the drill ``cdc-kafka``."""
