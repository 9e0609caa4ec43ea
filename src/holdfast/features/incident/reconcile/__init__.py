"""Reconciliation of lost rows with an external ledger, to decide which to re-apply, refund or ignore."""
