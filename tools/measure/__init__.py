"""Repeated runs of the drills and benchmarks, their record, and the pages that show their figures."""
