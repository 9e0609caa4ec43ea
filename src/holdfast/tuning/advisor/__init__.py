"""Index advisor.

It suggests indexes for statements that their traffic class's limits repeatedly stop, and builds them on request.
"""
