"""The passphrase of a repository, and the data key that it protects.

pgBackRest encrypts its files with the passphrase. All other objects are age files (https://age-encryption.org/v1) for
a random data key, which is stored in the repository as a Fernet token under a key derived from the passphrase.
"""

import asyncio
import base64
import hashlib
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from holdfast.core.model.errors import BackupError, ConfigurationError
from holdfast.core.model.secret import Secret, redact_text
from holdfast.features.backup.settings import BackupSettings
from holdfast.postgres.programs import run_executable
from holdfast.system.commands import get_operator_environment
from holdfast.system.files import read_secret
from holdfast.system.orphans import OWNER_VARIABLE
from holdfast.system.storage.encryption import Readable, Writable, import_pyrage
from holdfast.system.waiting import Wait

if TYPE_CHECKING:
    from cryptography.fernet import Fernet

_KEY_COMMAND_TIMEOUT_S = 60
_PBKDF2_ITERATIONS = 600_000
"""For HMAC-SHA256 (OWASP Password Storage Cheat Sheet). scrypt would add hundreds of megabytes to the agent."""
_REQUIRED_BY = "an encrypted backup repository"


async def read_passphrase(settings: BackupSettings) -> Secret | None:
    """Return the passphrase, or None if none is configured. Raises `ConfigurationError` and `BackupError`."""
    if settings.key_file is not None:
        setting = "backup.key_file"
        passphrase = await asyncio.to_thread(read_secret, settings.key_file)
    elif settings.key_command:
        setting = "backup.key_command"
        # A daemon that the command starts, such as gpg-agent, is no orphan.
        variables = get_operator_environment() | {OWNER_VARIABLE: ""}
        try:
            async with Wait(_KEY_COMMAND_TIMEOUT_S):
                result = await run_executable(settings.key_command, None, variables=variables)
        except TimeoutError:
            raise BackupError(f"{setting} timed out after {_KEY_COMMAND_TIMEOUT_S} s: check the key service") from None
        if result.status != 0:
            raise BackupError(f"{setting} failed: {redact_text(result.last_error)}. Check the key service")
        passphrase = result.stdout.strip()
    else:
        return None
    if not passphrase or not passphrase.isprintable():
        raise ConfigurationError(f"{setting} must provide one line of text, such as from `openssl rand -base64 48`")
    return Secret(passphrase)


class DecryptionError(OSError):
    """Content that was not encrypted with the key, or has changed since."""


class DataKey:
    """An age identity. The methods block, and raise `OSError` if a stream fails or the data is damaged."""

    def __init__(self, identity: str) -> None:
        self._age = import_pyrage(_REQUIRED_BY)
        self._identity = self._age.x25519.Identity.from_str(identity)

    def encrypt(self, source: Readable, target: Writable) -> None:
        self._run(self._age.encrypt_io, source, target, self._identity.to_public())

    def decrypt(self, source: Readable, target: Writable) -> None:
        self._run(self._age.decrypt_io, source, target, self._identity)

    def _run(self, function: Callable[..., None], source: Readable, target: Writable, key: Any) -> None:
        try:
            function(source, target, [key])
        except self._age.EncryptError as error:
            raise OSError(str(error)) from error
        except self._age.DecryptError as error:
            raise DecryptionError(f"the file is damaged ({error})") from error
        except OSError as error:
            if "decryption error" in str(error) or "truncated" in str(error):  # as age reports a damaged payload
                raise DecryptionError(f"the file is damaged ({error})") from error
            raise


def generate_wrapped_key(passphrase: Secret) -> str:
    """Return a new data key, encrypted with ``passphrase``. Takes about 0.2 s."""
    salt = os.urandom(16)
    identity = import_pyrage(_REQUIRED_BY).x25519.Identity.generate()
    return f"{salt.hex()}:{_derive_cipher(passphrase, salt).encrypt(str(identity).encode()).decode()}"


def unwrap_key(wrapped_key: str, passphrase: Secret) -> DataKey | None:
    """Return the data key, or None if the passphrase is wrong. Takes about 0.2 s."""
    from cryptography.fernet import InvalidToken

    salt, _, token = wrapped_key.partition(":")
    try:
        return DataKey(_derive_cipher(passphrase, bytes.fromhex(salt)).decrypt(token).decode())
    except InvalidToken, ValueError:
        return None


def _derive_cipher(passphrase: Secret, salt: bytes) -> Fernet:
    from cryptography.fernet import Fernet  # large, and needed only with a repository

    key = hashlib.pbkdf2_hmac("sha256", passphrase.get_secret_value().encode(), salt, _PBKDF2_ITERATIONS)
    return Fernet(base64.urlsafe_b64encode(key))
