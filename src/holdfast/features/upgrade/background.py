"""The fence of an upgrade by replication."""

from __future__ import annotations

from holdfast.agent.assembly import BackgroundAssembly
from holdfast.features.upgrade.service import FenceService


def install(process: BackgroundAssembly) -> None:
    process.services.append(FenceService(process.context, process.context.instance).run)
