"""Prometheus with the exported configuration and the additions in ``deploy/kafka``."""

import contextlib
import shutil
from typing import Final

import aiohttp
import yaml

from holdfast.core.model.errors import HostEnvironmentError
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.sandbox.layout import LOOPBACK
from shop_drills.deployment import Deployment
from shop_drills.kafka.pipeline import FILES

ALERT: Final = "ShopPipelineStopped"
_ADDRESS: Final = f"{LOOPBACK}:9090"  # the drill has a network namespace of its own


def find_prometheus() -> str:
    """Return the program's path. Raises `HostEnvironmentError`."""
    if (path := shutil.which("prometheus")) is None:
        raise HostEnvironmentError("the drill requires Prometheus: install the package prometheus")
    return path


async def start_prometheus(shop: Deployment, cluster: HostCluster) -> None:
    """Start it as a component of ``shop``. Raises `HostEnvironmentError`."""
    directory = shop.directory / "monitoring"
    export = await cluster.holdfast("cluster", "monitoring", "export", str(directory))
    if export.returncode != 0:
        raise HostEnvironmentError(f"could not export the configuration of Prometheus: {export.stderr.strip()}")
    file = directory / "prometheus.yml"
    settings = yaml.safe_load(file.read_text())
    settings["scrape_configs"] += yaml.safe_load((FILES / "scrape.yml").read_text())
    settings["rule_files"].append(str(FILES / "alerts.yml"))
    file.write_text(yaml.safe_dump(settings))
    options = (f"--config.file={file}", f"--storage.tsdb.path={directory / 'data'}", f"--web.listen-address={_ADDRESS}")
    await shop.start("prometheus", command=[find_prometheus(), *options])


async def read_alert(shop: Deployment) -> bool | None:
    """Return whether `ALERT` fires, or None until Prometheus has evaluated it."""
    with contextlib.suppress(aiohttp.ClientError):
        async with shop.http.get(f"http://{_ADDRESS}/api/v1/rules", raise_for_status=True) as response:
            groups = (await response.json())["data"]["groups"]
        for rule in (rule for group in groups for rule in group["rules"]):
            if rule["name"] == ALERT and rule["health"] == "ok":
                return bool(rule["state"] == "firing")
    return None
