"""An installation of a major version that is newer than the tested ones."""

from pathlib import Path

from holdfast.core.config.settings import PostgresSettings
from holdfast.postgres.installation import Installation

UNTESTED = Installation(Path("/absent"), (19, 0), "setting")
REFUSAL = r"PostgreSQL 19\.0 .* is not tested .* postgres\.allow_untested_version = 19 "


def allow(major: int | None) -> PostgresSettings:
    return PostgresSettings.model_construct(allow_untested_version=major)  # type: ignore[call-arg]
