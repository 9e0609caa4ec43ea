"""The steps that the Helm chart runs: its two Jobs, and the start of its pods."""
