"""Encryption of files with age, and upload to S3-compatible storage. Both need optional dependencies."""
