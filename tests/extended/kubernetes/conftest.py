"""Fixtures of the tests that run on Kubernetes."""

from tests.support.kubernetes.fixtures import kubernetes

__all__ = ["kubernetes"]
