"""The capture of a failed node and the analysis of its divergent WAL, both before it rejoins."""

from functools import partial

from holdfast.agent.assembly import NodeAssembly
from holdfast.core.config.settings import NodeSettings
from holdfast.features.incident.capture import service as capture
from holdfast.features.incident.capture.manager import CaptureCollector, require_outside
from holdfast.features.incident.capture.repository import get_captures_dir
from holdfast.features.incident.capture.scheduler import CaptureManager
from holdfast.features.incident.capture.upload import create_uploader
from holdfast.features.incident.lost import service as lost
from holdfast.features.incident.lost.divergent_wal import read_lost_transaction_reports
from holdfast.features.incident.settings import CaptureSettings
from holdfast.system.storage.encryption import Encryptor


async def prepare(node_settings: NodeSettings) -> None:
    """Raise `ConfigurationError` if ``[capture]`` is invalid, before the agent has changed anything."""
    settings = node_settings.get(CaptureSettings)
    state_dir = node_settings.node.state_dir
    require_outside(get_captures_dir(settings, state_dir), node_settings.postgres.data_dir)
    create_uploader(settings, state_dir, node_settings.node.name)
    if settings.recipients:
        Encryptor(settings.recipients)


def install(node: NodeAssembly) -> None:
    instance = node.instance
    settings = node.agent.settings.get(CaptureSettings)
    collector = CaptureCollector(instance, settings)
    node.hooks.capture = CaptureManager(node.agent, collector)
    node.hooks.capture.directory = collector.directory.absolute()
    node.routes += capture.build_routes(collector.directory, instance.node)

    encryptor = Encryptor(settings.recipients) if settings.recipients else None
    node.server.before_rewind = partial(lost.report_lost_transactions, encryptor=encryptor)
    node.hooks.read_lost_reports = partial(read_lost_transaction_reports, instance.state_dir)
    node.routes += lost.build_routes(instance.state_dir)
