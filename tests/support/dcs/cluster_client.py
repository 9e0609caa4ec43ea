"""A cluster client on an in-memory DCS."""

from pathlib import Path

from holdfast.api.client import ClusterClient
from holdfast.core.config.settings import ClientSettings
from holdfast.dcs.interface import Dcs


def create_client(dcs: Dcs, name: str = "main") -> ClusterClient:
    settings = {"cluster": {"name": name}, "dcs": {"endpoints": ["http://127.0.0.1:1"]}}
    client = ClusterClient(ClientSettings.model_validate(settings | {"api": {"token_file": Path("/dev/null")}}))
    client._dcs = dcs
    return client
