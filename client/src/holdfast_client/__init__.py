"""Transactions that commit at most once, and other protections for applications of a Holdfast cluster."""
