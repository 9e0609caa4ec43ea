from tests.support.client.fixtures import app, dsn, relay, sql
from tests.support.proxy.fixtures import bin_dir, cluster, make_server, shared_primary, template

__all__ = ["app", "bin_dir", "cluster", "dsn", "make_server", "relay", "shared_primary", "sql", "template"]
