"""Index advisor: suggests indexes for statements that repeatedly exceed their limits, and builds them on request."""
