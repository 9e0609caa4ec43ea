"""Settings of captures, of the salvage of lost transactions, and of recovery objectives."""

from pathlib import Path
from typing import Final

from pydantic import Field, field_validator

from holdfast.core.config.extension import FeatureSettings
from holdfast.core.config.validation import HTTP_URL_PATTERN, UPLOAD_URL_PATTERN, DynamicSettings, PublicUrl, Section


class CaptureSettings(Section):
    """``[capture]``: the diagnostic copy of a failed node, taken before it is changed."""

    directory: Path | None = None
    """Directory for captures, preferably not on the data disk. Default: `captures` in `node.state_dir`."""
    max_bytes: int = Field(4 * 1024**3, ge=1024**2)
    """Size limit of one capture."""
    server_log_bytes: int = Field(64 * 1024**2, ge=0)
    """Amount of the most recent server log to capture."""
    wal_before_divergence_bytes: int = Field(64 * 1024**2, ge=0)
    """Amount of WAL before the divergence point to capture."""
    include_data_files: bool = False
    """Also capture tables and indexes."""
    include_secrets: bool = False
    """Keep passwords in configuration files and statements. TLS keys are never captured."""
    kernel_log: bool = True
    """Capture the end of the kernel log, if it is readable."""
    retention_count: int = Field(10, ge=1, le=10_000)
    """Number of captures to keep on this node."""
    retention_bytes: int = Field(16 * 1024**3, ge=0)
    """Total size of the captures to keep. The newest one is always kept."""
    recipients: tuple[str, ...] = ()
    """age public keys (`age1…`) to which captures, and the WAL and rows of lost transactions, are encrypted."""
    upload_url: PublicUrl | None = Field(None, pattern=UPLOAD_URL_PATTERN)
    """Upload destination: `ssh://USER@HOST[:PORT]/DIRECTORY` or `s3://BUCKET[/PREFIX]`. The rejoin waits for the upload
    as for the capture."""
    ssh_key_file: Path | None = None
    """Private key for ssh. Default: that of the agent's user."""
    ssh_options: tuple[str, ...] = ()
    """Additional ssh_config options, such as `UserKnownHostsFile=/etc/holdfast/known_hosts`."""
    s3_endpoint: PublicUrl | None = Field(None, pattern=HTTP_URL_PATTERN)
    """S3 endpoint, such as https://s3.eu-central-1.amazonaws.com."""
    s3_region: str = Field("us-east-1", min_length=1)
    """Region for which requests are signed."""
    s3_key_file: Path | None = None
    """File with the access key ID and the secret key, separated by white space."""
    s3_ca_file: Path | None = None
    """CA certificate for an https endpoint."""
    snapshot_command: tuple[str, ...] = Field((), repr=False)
    """Command that takes a volume snapshot before crash recovery of a primary, a rewind or a clone."""
    snapshot_timeout_s: float = Field(60.0, gt=0, le=3600)
    """Time after which the command and its children are killed."""

    @field_validator("recipients")
    @classmethod
    def _validate_public_keys(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for key in value:
            if not key.startswith("age1"):
                value_text = "a private key" if key.startswith("AGE-SECRET-KEY") else "the value"
                raise ValueError(f"{value_text} is not an age public key, which begins with age1: see `age-keygen -y`")
        return value


class IncidentPolicy(DynamicSettings):
    """Fields of the policy: captures and recovery objectives."""

    capture_timeout_s: int = Field(120, ge=0, le=86_400)
    """Time that a capture may delay a failed node's rejoin. 0 disables captures."""
    objective_rto_ms: int | None = Field(None, ge=0, le=86_400_000)
    """Recovery time objective, against which incident reports and test restores are evaluated."""
    objective_rpo_ms: int | None = Field(None, ge=0, le=86_400_000)
    """Recovery point objective. 0 means that no acknowledged commit may be lost."""


class IncidentTimeoutSettings(Section):
    """Fields of ``[timeouts]`` for captures and the salvage."""

    salvage_timeout_ms: int = Field(60_000, ge=1000, le=86_400_000)
    """Time without progress after which the extraction of lost rows ends as incomplete, and the node rejoins."""
    capture_upload_interval_ms: int = Field(60_000, ge=100, le=86_400_000)
    """Interval between attempts to upload a capture after its node has rejoined."""


SETTINGS: Final = FeatureSettings(
    sections={"capture": CaptureSettings}, policy=IncidentPolicy, timeouts=IncidentTimeoutSettings
)
