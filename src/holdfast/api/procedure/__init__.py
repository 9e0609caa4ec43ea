"""Resumable procedures, and the hold that keeps clients waiting during their critical steps."""
