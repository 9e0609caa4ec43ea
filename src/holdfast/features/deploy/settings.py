"""Settings of the virtual address."""

from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

from pydantic import Field

from holdfast.core.config.extension import FeatureSettings
from holdfast.core.config.validation import Section


class VipSettings(Section):
    """Configuration of ``holdfast run vip``. The file that ``holdfast init`` writes explains it."""

    address: IPv4Address = Field(strict=False)
    rank: int = Field(ge=0)
    ca_file: Path
    proxy_ports: tuple[int, ...]
    proxy_url: str
    agent_url: str | None = None
    peer_urls: tuple[str, ...]
    hook: Path | None = None


SETTINGS: Final = FeatureSettings(files=(VipSettings,))
