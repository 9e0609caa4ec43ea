"""Advisor.

It runs the checks of `holdfast check tuning`, suggests indexes for statements that cause sustained load or that
their traffic class's limits repeatedly stop, and writes migrations that create them.
"""
