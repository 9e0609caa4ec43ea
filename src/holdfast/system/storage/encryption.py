"""Public-key encryption with age (https://age-encryption.org/v1). A node cannot decrypt its captures."""

import importlib
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import BinaryIO, Protocol

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError

ENCRYPTED_SUFFIX = ".age"


class Readable(Protocol):
    """Input stream as required by pyrage."""

    def read(self, size: int = -1, /) -> bytes: ...


class Writable(Protocol):
    """Output stream as required by pyrage."""

    def write(self, data: bytes, /) -> int: ...

    def flush(self) -> None: ...


class Encryptor:
    """Stream encryption to a set of age recipients. An invalid public key raises `ConfigurationError`."""

    def __init__(self, recipients: Sequence[str]) -> None:
        self.recipients = tuple(recipients)
        self._age = pyrage = import_pyrage("capture.recipients")
        self._keys = []
        for key in recipients:
            try:
                self._keys.append(pyrage.x25519.Recipient.from_str(key))
            except pyrage.RecipientError as error:
                raise ConfigurationError(
                    f"capture.recipients: {key!r} is not an age public key ({error}). See `age-keygen -y`"
                ) from error

    def encrypt(self, reader: Readable, writer: Writable) -> None:
        """Encrypt a stream. Raises `OSError` for any error of ``reader`` or ``writer``, whose type pyrage drops."""
        try:
            self._age.encrypt_io(reader, writer, self._keys)
        except self._age.EncryptError as error:
            raise OSError(f"could not encrypt: {error}") from error


class Decryptor:
    """Decryption with an ``age-keygen`` identity file. An invalid file raises `ConfigurationError`."""

    def __init__(self, identity_file: Path) -> None:
        try:
            lines = identity_file.read_text().splitlines()
        except (OSError, UnicodeDecodeError) as error:
            reason = error.strerror if isinstance(error, OSError) else "not a text file"
            raise ConfigurationError(f"--identity {identity_file}: {reason}") from error
        self._age = pyrage = import_pyrage("--identity")
        self._keys = []
        for number, line in enumerate((line.strip() for line in lines), 1):
            if not line or line.startswith("#"):
                continue
            try:
                self._keys.append(pyrage.x25519.Identity.from_str(line))
            except pyrage.IdentityError as error:
                raise ConfigurationError(
                    f"--identity {identity_file}: line {number} is not an age private key. See `age-keygen`"
                ) from error
        if not self._keys:
            raise ConfigurationError(f"--identity {identity_file} contains no private key. See `age-keygen`")

    def decrypt(self, source: BinaryIO, target: BinaryIO, name: str) -> None:
        """Decrypt a stream. Raises `HostEnvironmentError` if no key matches or the data was modified."""
        try:
            self._age.decrypt_io(source, target, self._keys)
        except self._age.DecryptError as error:
            raise HostEnvironmentError(f"could not decrypt {name}: {error}. Check --identity") from error


def import_pyrage(required_by: str) -> ModuleType:
    """Return the optional module. Raises `ConfigurationError`, which names ``required_by``, if it is missing."""
    try:
        return importlib.import_module("pyrage")
    except ImportError as error:
        raise ConfigurationError(
            f"{required_by} requires pyrage, which is not installed. Run: pip install 'pg-holdfast[encryption]'"
        ) from error
