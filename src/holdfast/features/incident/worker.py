"""The methods that commands may call in a worker process (`holdfast.agent.worker`)."""

from typing import Final

from holdfast.api.worker import MethodTable
from holdfast.features.incident.capture.repository import StoredCapture
from holdfast.features.incident.reconcile.queries import KeyedTable

ALLOWED_METHODS: Final[MethodTable] = {
    KeyedTable: (KeyedTable.get_column_types, KeyedTable.is_unique, KeyedTable.fetch_rows),
    StoredCapture: (StoredCapture.verify,),
}
READ_ONLY_METHODS: Final[MethodTable] = {StoredCapture: (StoredCapture.verify,)}
