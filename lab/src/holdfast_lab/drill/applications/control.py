"""The control: a PostgreSQL server without Holdfast, to which the programs connect directly.

The control cannot use the cluster's primary, because a switchover refuses to end transactions that bypass the proxy.
"""

import asyncio
from typing import Final

from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER
from holdfast_lab.sandbox.processes import open_process_group
from holdfast_lab.timeouts import DrillTimeouts

PORT: Final = 5440
_DIRECTORY: Final = "/var/lib/control"
_DATA_DIR: Final = f"{_DIRECTORY}/data"
_AS_POSTGRES: Final = "cd / && runuser -u postgres --"
_PG_CTL: Final = f"{_AS_POSTGRES} pg_ctl --pgdata={_DATA_DIR} --log={_DIRECTORY}/server.log"
_SETTINGS: Final = f"""
listen_addresses = '*'
port = {PORT}
unix_socket_directories = '{_DIRECTORY}'
ssl = on
ssl_cert_file = '/etc/holdfast/tls.crt'
ssl_key_file = '/etc/holdfast/tls.key'
"""


class ControlServer:
    """A server that uses the certificate of a node's host, and ends with that host. Methods raise `HoldfastError`."""

    def __init__(self, cluster: HostCluster) -> None:
        self.host = cluster.hosts[cluster.nodes[-1]]
        self.dsn = cluster.app_dsn([self.host.name], PORT)
        self._password = cluster.app_password

    def create(self) -> None:
        """Create and start the server, with the application's role and database. Blocks."""
        host = self.host
        host.run(f"install -d -o postgres -m 700 {_DIRECTORY}")
        host.run(f"{_AS_POSTGRES} initdb --no-sync --encoding=UTF8 --locale=C {_DATA_DIR}")
        host.path(f"{_DATA_DIR}/postgresql.auto.conf").write_text(_SETTINGS)
        host.path(f"{_DATA_DIR}/pg_hba.conf").write_text("local all all peer\nhostssl all all all scram-sha-256\n")
        host.path(f"{_DIRECTORY}/setup.sql").write_text(
            f"CREATE USER {APP_USER} PASSWORD '{self._password}'; CREATE DATABASE {APP_DATABASE} OWNER {APP_USER};"
        )
        host.run(f"{_PG_CTL} start")
        host.run(f"{_AS_POSTGRES} psql -h {_DIRECTORY} -p {PORT} -v ON_ERROR_STOP=1 < {_DIRECTORY}/setup.sql")

    async def restart(self) -> None:
        """Restart with a fast shutdown, which is also how a switchover stops a primary."""
        await asyncio.to_thread(self.host.run, f"{_PG_CTL} restart --mode=fast")

    async def crash(self) -> None:
        """Send SIGKILL to all processes of the server, and start it as soon as they are gone."""
        pid = int(self.host.path(f"{_DATA_DIR}/postmaster.pid").read_text().partition("\n")[0])
        processes = await asyncio.to_thread(lambda: open_process_group(self.host.find_process(pid)))
        if processes is None:
            raise FaultInjectionError("could not kill the control's server: it is not running")
        processes.kill()

        async def try_start() -> bool:
            return (await asyncio.to_thread(self.host.attempt, f"{_PG_CTL} start")).returncode == 0

        if not await wait_until(try_start, DrillTimeouts().recovery_timeout_s):
            raise FaultInjectionError("the control's server did not start after its crash")
