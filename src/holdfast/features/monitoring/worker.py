"""The methods that commands may call in a worker process (`holdfast.agent.worker`)."""

from typing import Final

from holdfast.api.worker import MethodTable
from holdfast.features.monitoring.advisor.fact_reader import FactReader

_FACT_METHODS: Final = (
    FactReader.read_server,
    FactReader.sample_writers,
    FactReader.list_tables,
    FactReader.describe_table,
    FactReader.list_indexes,
    FactReader.list_sequences,
    FactReader.count_scans,
    FactReader.analyze_statements,
)
ALLOWED_METHODS: Final[MethodTable] = {
    FactReader: (*_FACT_METHODS, FactReader.read_statement_texts),
}
READ_ONLY_METHODS: Final[MethodTable] = {FactReader: _FACT_METHODS}
