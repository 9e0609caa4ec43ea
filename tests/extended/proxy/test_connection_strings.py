"""The printed connection strings with their real drivers, through a proxy with a certificate of ``holdfast init``."""

import asyncio
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import asyncpg
import pytest
import sqlalchemy
import trustme
from click.testing import CliRunner
from sqlalchemy.ext.asyncio import create_async_engine

from holdfast.core.config.connection_strings import build_connection_strings
from holdfast.features.deploy.commands.init import init
from holdfast_lab.drill.applications.frameworks import build_variables
from tests.support.ports import free_port
from tests.support.project_files import ROOT
from tests.support.proxy.cluster import Cluster
from tests.support.proxy.fixtures import bin_dir, cluster, shared_primary, template
from tests.support.proxy.servers import PASSWORD, USER, Server

__all__ = ["bin_dir", "cluster", "shared_primary", "template"]

pytestmark = pytest.mark.live

QUERY = "SELECT current_user || ' in ' || current_database() AS result"
JDBC_JAR = Path("/usr/share/java/postgresql.jar")
LOGIN = ("odd@user", "p@ss/w:o,r+d%41 &=?#")
NODE_PROGRAM = """
const { Pool } = require("pg");
(async () => {
  for (const uri of require("fs").readFileSync(0, "utf8").split("\\n")) {
    %s
    console.log(await pool.query(process.argv[1]).then((r) => r.rows[0].result, (error) => error.message));
    await pool.end();
  }
})();
"""


def read_example(language: str) -> str:
    page = (ROOT / "docs/client/connection-strings.md").read_text()
    return page.partition(f"```{language}\n")[2].partition("```")[0]


async def query_in_python(driver: str, uri: str) -> str:
    if driver == "asyncpg":
        session = await asyncpg.connect(uri)
        value = await session.fetchval(QUERY)
        await session.close()
        return str(value)
    if driver == "SQLAlchemy":
        return await asyncio.to_thread(query_with_engine, uri)
    scope: dict[str, Any] = {"create_async_engine": create_async_engine, "uri": uri}
    exec(read_example("python"), scope)
    engine = create_async_engine(uri) if driver == "SQLAlchemy/async" else scope["engine"]
    async with engine.connect() as connection:
        value = await connection.scalar(sqlalchemy.text(QUERY))
    await engine.dispose()
    return str(value)


def query_with_engine(uri: str) -> str:
    with sqlalchemy.create_engine(uri, poolclass=sqlalchemy.NullPool).connect() as connection:
        return str(connection.scalar(sqlalchemy.text(QUERY)))


async def query(driver: str, uris: Sequence[str], bin_dir: Path) -> list[str]:
    """Return the result of `QUERY`, or the error, for each URI."""
    if driver == "libpq":
        script = 'for uri in $(cat); do "$0" -XAtwc "$1" "$uri" 2>&1 | paste -s; done'
        command = ["sh", "-fc", script, str(bin_dir / "psql")]
    elif driver == "JDBC":
        command = ["java", "-XX:TieredStopAtLevel=1", "-cp", str(JDBC_JAR)]
        command.append(str(Path(__file__).with_name("Connect.java")))
    elif driver == "node-pg":
        command = ["node", "-e", NODE_PROGRAM % read_example("javascript")]
    else:
        results = await asyncio.gather(*(query_in_python(driver, uri) for uri in uris), return_exceptions=True)
        return list(map(str, results))
    if not shutil.which(command[0]):
        pytest.skip(f"{command[0]} is not installed")
    variables = build_variables(PGUSER=USER, PGPASSWORD=PASSWORD) | {"LC_ALL": "C.UTF-8"}
    process = await asyncio.create_subprocess_exec(
        *command, QUERY, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables
    )
    output, _ = await process.communicate("\n".join(uris).encode())
    return output.decode().splitlines()


@pytest.fixture(scope="module")
def server(shared_primary: Server) -> Server:
    shared_primary.query(f"""CREATE ROLE "{LOGIN[0]}" LOGIN PASSWORD '{LOGIN[1]}'""")
    return shared_primary


@pytest.mark.parametrize("host", ["127.0.0.2", "localhost", "[::1]"])
@pytest.mark.parametrize(
    "driver", ["libpq", "JDBC", "asyncpg", "asyncpg/SQLAlchemy", "SQLAlchemy", "SQLAlchemy/async", "node-pg"]
)
async def test_printed_string_connects_and_verifies_the_proxy(
    cluster: Cluster, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, driver: str, host: str
) -> None:
    directory = tmp_path / "a b+c&d,é"
    arguments = [str(directory), f"--node=a={host}", "--node=b=b.localhost", "--node=c=c.localhost"]
    output = CliRunner().invoke(init, arguments, catch_exceptions=False).output
    ca_file = directory / "operator/ca.crt"
    trustme.CA().cert_pem.write_to_path(tmp_path / "wrong.crt")
    await cluster.serve(server, 1)
    await cluster.start(
        users=f'{USER} "{PASSWORD}"\n"{LOGIN[0]}" "{LOGIN[1]}"\n',
        host=host.strip("[]"),
        tls_cert_file=directory / "hosts/a/config/proxy.crt",
        tls_key_file=directory / "hosts/a/config/proxy.key",
    )
    monkeypatch.setenv("PGUSER", USER)
    monkeypatch.setenv("PGPASSWORD", PASSWORD)

    def get_printed(addresses: list[str], ca: Path, database: str = "", login: Sequence[str] = ()) -> str:
        lines = build_connection_strings(addresses, str(ca), database, login=login).format_lines()
        (line,) = (line for line in lines if line.startswith(driver.partition("/")[0]))
        return line.split()[1]

    assert get_printed(sorted([f"{host}:6432", "b.localhost:6432", "c.localhost:6432"]), ca_file) in output.split()
    up = f"{host}:{cluster.write_port}"
    down = f"{host}:{free_port()}"
    uris = [
        get_printed([up], ca_file),
        get_printed([down, up], ca_file),
        get_printed([up], ca_file, "postgres", LOGIN),
        get_printed([up, down], ca_file, "postgres", LOGIN),
        get_printed([up], tmp_path / "wrong.crt"),
    ]
    single, first_down, *with_login, wrong_ca = await query(driver, uris, server.bin_dir)
    assert single == "app in app"
    assert with_login == [f"{LOGIN[0]} in postgres"] * 2
    assert re.search("certificate verify failed|PKIX path|unable to verify", wrong_ca)
    if driver == "node-pg":
        assert "ECONNREFUSED" in first_down
        assert "node-pg takes only one host" in output
    else:
        assert first_down == single
