"""Server connections and transaction pools, with the credentials, circuit breakers and database state they use."""
