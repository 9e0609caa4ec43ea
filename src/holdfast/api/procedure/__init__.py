"""Resumable procedures, and the hold that keeps clients waiting during their critical steps.

A procedure is a sequence of idempotent steps whose progress is stored in the DCS, so that an interrupted command can be
run again. Read the package in this order:

1. `types` and `runner`: the steps and the record, and their execution.
2. `rules`: which procedures exclude each other.
3. `hold`: the request that makes every proxy delay new transactions.
4. `drain`: the wait for running work, before and during a hold.
"""
