"""Settings of backups and of the WAL archive."""

import re
from pathlib import Path
from typing import Final, Self

from pydantic import Field, field_validator, model_validator

from holdfast.core.config.extension import FeatureSettings
from holdfast.core.config.validation import HTTP_URL_PATTERN, DynamicSettings, PublicUrl, Section


class RepositorySettings(Section):
    """The location, key and credentials of one backup repository."""

    repository: str | None = None
    """An absolute path that all nodes share, such as an NFS mount, or `s3://BUCKET/PREFIX`, `gcs://BUCKET/PREFIX`,
    `azure://CONTAINER/PREFIX` or `sftp://HOST/PATH`. Default: none."""
    options_file: Path | None = None
    """File with pgBackRest's options for storage, compression and the network, as lines of `NAME=VALUE`."""
    key_file: Path | None = None
    """File with the passphrase that encrypts the repository. Keep a copy outside the cluster."""
    key_command: tuple[str, ...] = Field((), repr=False)
    """Command that prints the passphrase, such as the client of a key service; an alternative to `key_file`."""
    s3_endpoint: PublicUrl | None = Field(None, pattern=HTTP_URL_PATTERN)
    """S3 endpoint, such as https://s3.eu-central-1.amazonaws.com."""
    s3_region: str = Field("us-east-1", min_length=1)
    """Region for which requests are signed."""
    s3_key_file: Path | None = None
    """File with the access key ID and the secret key, separated by white space. Default: the instance's role."""
    s3_ca_file: Path | None = None
    """CA certificate for an https endpoint."""

    @property
    def is_s3(self) -> bool:
        return (self.repository or "").startswith("s3://")

    @property
    def is_remote(self) -> bool:
        """True if the repository is not a directory."""
        return not (self.repository or "/").startswith("/")

    @property
    def uses_http(self) -> bool:
        """True if the repository is reached without TLS."""
        return self.is_s3 and str(self.s3_endpoint).startswith("http:")

    def _check_location(self, name: str) -> None:
        if self.repository is not None and not re.fullmatch(
            r"/.+|(s3|gcs|azure|sftp)://[^/@:]+(/.*)?", self.repository
        ):
            raise ValueError(
                f"{name} is invalid: write an absolute path or s3://BUCKET/PREFIX, "
                "or a URL that begins with gcs://, azure:// or sftp://"
            )
        if self.is_s3 and self.s3_endpoint is None:
            raise ValueError(f"an s3:// {name} requires s3_endpoint")

    @model_validator(mode="after")
    def _validate_repository(self) -> Self:
        self._check_location("repository")
        if self.key_file is not None and self.key_command:
            raise ValueError("key_file and key_command exclude each other: remove one of them")
        return self


class BackupSettings(RepositorySettings):
    """``[backup]``: the repository for backups and archived WAL. Use the same repository and key on every node."""

    second: RepositorySettings = RepositorySettings()
    """An independent second repository, with its own `repository`, `options_file`, `key_*` and `s3_*` settings."""
    peer_repository: str | None = None
    """The other region's repository, or a replica of it, with the same key and credentials. Default: `repository`."""
    peer_s3_endpoint: PublicUrl | None = Field(None, pattern=HTTP_URL_PATTERN)
    """S3 endpoint of `peer_repository`. Default: `s3_endpoint`."""
    peer_s3_region: str | None = Field(None, min_length=1)
    """Region for which requests to `peer_repository` are signed. Default: `s3_region`."""
    processes: int = Field(2, ge=1, le=64)
    """Number of files that are compressed and transferred in parallel."""
    verification_queries: dict[str, tuple[str, ...]] = Field({})
    """Queries, by database, that must return true in a test restore. They can read all data."""
    scheduled: bool = True
    """Run the backups, test restores and expiry that the policy schedules. If false, jobs run only on request."""
    delayed_standby_s: int = Field(0, ge=0, le=24 * 86400)
    """Delay of an additional, private standby on this node, which speeds up `holdfast restore rescue`. 0 removes it."""

    def select(self, number: int) -> Self:
        """Return the settings with repository ``number``, 1 or 2, in the place of the first."""
        return self if number == 1 else self.model_copy(update=dict(self.second))

    @property
    def peer(self) -> Self:
        """The settings with which the relay reads the other region's archive."""
        names = "repository", "s3_endpoint", "s3_region"
        return self.model_copy(update={name: getattr(self, f"peer_{name}") or getattr(self, name) for name in names})

    @model_validator(mode="after")
    def _validate_other_repositories(self) -> Self:
        self.peer._check_location("peer_repository")
        second = self.second
        if second == RepositorySettings():
            return self
        if self.repository is None or second.repository is None:
            raise ValueError("[backup.second] requires `repository` in both sections: put a single one in [backup]")
        if Path(second.repository) == Path(self.repository) and second.s3_endpoint == self.s3_endpoint:
            raise ValueError("second.repository equals repository: name another location")
        if (self.key_file or self.key_command) and not (second.key_file or second.key_command):
            raise ValueError("only the first repository would be encrypted: set second.key_file or second.key_command")
        return self


class BackupPolicy(DynamicSettings):
    """Fields of the policy: the schedule and the uses of backups."""

    objective_restore_ms: int | None = Field(None, ge=0)
    """Recovery time objective for a restore from backups, if it differs from `objective_rto_ms`."""
    backup_full_interval_h: int = Field(168, ge=0, le=8760)
    """Interval between scheduled full backups. 0 disables all scheduled backups."""
    backup_differential_interval_h: int = Field(24, ge=0, le=8760)
    """Interval between the scheduled differential backups in between. 0 disables them."""
    backup_time_utc: str | None = None
    """Time of day, such as `02:30`, at which scheduled backups start. Default: the time of the previous backup."""
    backup_verification_interval_h: int = Field(24, ge=0, le=8760)
    """Interval between test restores, which also follow each full backup and failover. 0 disables all of them."""
    backup_start_delay_s: int = Field(300, ge=0, le=86_400)
    """Time after a promotion, or after the start of an agent, in which no scheduled backup job starts."""

    @field_validator("backup_time_utc")
    @classmethod
    def _validate_time_of_day(cls, text: str | None) -> str | None:
        if text is not None and not re.fullmatch(r"([01]?[0-9]|2[0-3]):[0-5][0-9]", text):
            raise ValueError("should be a time of day such as 02:30")
        return text


class ArchiveTimeoutSettings(Section):
    """Fields of ``[timeouts]`` for the archiver."""

    archive_switch_interval_ms: int = Field(8000, ge=1000, le=86_400_000)
    """Age of the oldest unarchived commit at which the primary switches WAL segments. The RPO of the backup repository
    is this plus the time to upload a segment. A lag of three intervals raises an alarm."""
    archive_segment_wait_ms: int = Field(60_000, ge=1000, le=86_400_000)
    """Time that the primary waits for a node that is down and may have the only copy of an unarchived WAL segment.
    A backup waits twice as long for a failing archive."""


SETTINGS: Final = FeatureSettings(
    sections={"backup": BackupSettings}, policy=BackupPolicy, timeouts=ArchiveTimeoutSettings
)
