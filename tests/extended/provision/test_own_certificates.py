"""An installation with DNS names, IPv6, a witness, and RSA certificates from the operator's intermediate CA."""

from __future__ import annotations

from pathlib import Path

import pytest
import trustme

from tests.support.provision.workstation import MARKS, WORKSTATION, install_holdfast

pytestmark = [*MARKS, pytest.mark.skipif(not Path("/proc/sys/net/ipv6").exists(), reason="the kernel has no IPv6")]

ADDRESSES = {"pg1": "fd00:1::10", "pg2": "fd00:2::10", "w": "fd00:3::10", WORKSTATION: "fd00:9::10"}
NAMES = {"pg1": "pg1", "pg2": "fd00:2::10", "w": "w.example.test"}


def write_certificates(directory: Path) -> None:
    root = trustme.CA(key_type=trustme.KeyType.RSA)
    intermediate = root.create_child_ca(key_type=trustme.KeyType.RSA)
    directory.mkdir()
    (directory / "ca.crt").write_bytes(root.cert_pem.bytes())
    for name in (*NAMES, "operator"):
        identities = (NAMES[name], "etcd.example.test") if name in NAMES else ()
        leaf = intermediate.issue_cert(
            *identities or ["dba@example.test"], common_name=name, key_type=trustme.KeyType.RSA
        )
        (directory / f"{name}.crt").write_bytes(b"".join(part.bytes() for part in leaf.cert_chain_pems))
        (directory / f"{name}.key").write_bytes(leaf.private_key_pem.bytes())


def test_cluster_serves_and_switches_over() -> None:
    with install_holdfast(ADDRESSES) as workstation:
        machines = workstation.machines
        write_certificates(machines.shared / "own")
        hosts = "--node pg1 --node pg2=fd00:2::10 --witness w=w.example.test"
        done = workstation.attempt(f"holdfast init cluster {hosts} --certificates /usr/local/own")
        assert (done.returncode, done.stderr) == (0, "")
        workstation.run("for host in pg1 pg2 w; do scp -r cluster/hosts/$host root@$host:; done")
        refused = machines.attempt("pg1", "echo 127.0.1.1 pg1 > /etc/hosts; pg1/install.sh --bootstrap")
        assert "pg1 does not resolve to an address that other hosts can reach" in refused.stderr
        for name in ADDRESSES:
            machines.run(
                name, r"printf '127.0.0.1 localhost\nfd00:1::10 pg1\nfd00:3::10 w.example.test\n' > /etc/hosts"
            )
        for name in NAMES:
            machines.run(name, f"{name}/install.sh {'--bootstrap' if name == 'pg1' else ''}")
        workstation.run("until holdfast policy set durability=degrading; do sleep 1; done")
        workstation.wait_until_healthy()
        workstation.run_doctor()
        psql = "PGPASSWORD=$(cat cluster/operator/superuser) psql -U postgres -Atc"
        workstation.run(f"PGHOST=pg1 {psql} 'create table t as select 1'")
        workstation.run("holdfast switchover --to pg2")
        assert workstation.wait_until_healthy()["primary"] == "pg2"
        assert workstation.run(f"PGHOST=pg1 {psql} 'select inet_server_addr() from t'") == "fd00:2::10\n"
        assert workstation.send(("https://pg1:2380/version", "cluster/operator", "cluster/operator"))[0][0] == 0
