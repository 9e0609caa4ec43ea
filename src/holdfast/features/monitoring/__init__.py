"""Checks, first response, tuning, error budgets and the web console."""
