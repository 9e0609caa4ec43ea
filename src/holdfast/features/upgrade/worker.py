"""The methods that commands may call in a worker process (`holdfast.agent.worker`)."""

from typing import Final

from holdfast.api.worker import MethodTable
from holdfast.features.upgrade.inspection import CopySource
from holdfast.features.upgrade.local.queries import UpgradedDatabase
from holdfast.features.upgrade.queries import ReplicatedDatabases

ALLOWED_METHODS: Final[MethodTable] = {
    CopySource: (
        CopySource.read_server,
        CopySource.read_database,
        CopySource.dump_roles,
        CopySource.dump_schema,
        CopySource.begin_copy,
        CopySource.follow_copy,
        CopySource.mark_wal,
        CopySource.end_copy,
    ),
    ReplicatedDatabases: (
        ReplicatedDatabases.find_refusals,
        ReplicatedDatabases.find_untrusted_code,
        ReplicatedDatabases.prepare,
        ReplicatedDatabases.create_slots,
        ReplicatedDatabases.set_password,
        ReplicatedDatabases.subscribe,
        ReplicatedDatabases.set_synchronous,
        ReplicatedDatabases.settle,
        ReplicatedDatabases.check_publishers,
        ReplicatedDatabases.write_markers,
        ReplicatedDatabases.wait_for_markers,
        ReplicatedDatabases.list_backends,
        ReplicatedDatabases.terminate_work,
        ReplicatedDatabases.close_fence,
        ReplicatedDatabases.wait_for_writers,
        ReplicatedDatabases.read_sequences,
        ReplicatedDatabases.write_sequences,
        ReplicatedDatabases.skip_to,
        ReplicatedDatabases.read_definitions,
        ReplicatedDatabases.list_unprepared_tables,
        ReplicatedDatabases.record_template_versions,
        ReplicatedDatabases.list_unreplicated_databases,
        ReplicatedDatabases.read_large_object_versions,
        ReplicatedDatabases.record_large_object_versions,
        ReplicatedDatabases.list_changed_large_objects,
        ReplicatedDatabases.record_shared_definitions,
        ReplicatedDatabases.read_changed_definitions,
        ReplicatedDatabases.stop_at_next_marker,
        ReplicatedDatabases.take_publisher_snapshot,
        ReplicatedDatabases.take_subscriber_snapshot,
        ReplicatedDatabases.scan_tables,
        ReplicatedDatabases.release_snapshot,
        ReplicatedDatabases.remove,
    ),
    UpgradedDatabase: (
        UpgradedDatabase.analyze_missing,
        UpgradedDatabase.analyze_all,
        UpgradedDatabase.update_extensions,
    ),
}
READ_ONLY_METHODS: Final[MethodTable] = {}
