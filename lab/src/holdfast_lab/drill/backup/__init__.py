"""Drills of backups and point-in-time recovery, on a local cluster with a directory or S3 repository."""
