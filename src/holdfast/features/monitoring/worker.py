"""The methods that commands may call in a worker process (`holdfast.agent.worker`)."""

from typing import Final

from holdfast.api.worker import MethodTable
from holdfast.features.monitoring.advisor.fact_reader import FactReader

ALLOWED_METHODS: Final[MethodTable] = {
    FactReader: (
        FactReader.read_server,
        FactReader.sample_writers,
        FactReader.list_tables,
        FactReader.describe_table,
        FactReader.list_indexes,
        FactReader.list_sequences,
        FactReader.count_scans,
        FactReader.analyze_statements,
    ),
}
READ_ONLY_METHODS: Final = ALLOWED_METHODS
