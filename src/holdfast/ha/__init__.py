"""Failure detection, election and quorum decisions as pure functions. The agent executes them."""
