"""Checks of a migration before it runs: advice from squawk, and a rehearsal on a restored backup."""
