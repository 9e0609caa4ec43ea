"""Imports: a server that Holdfast cannot manage is copied into the cluster, and followed until a cutover."""
