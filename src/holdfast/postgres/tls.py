"""TLS for the server and for connections to other servers (PostgreSQL manual, "Secure TCP/IP Connections with SSL")."""

from pathlib import Path

from holdfast.core.config.settings import TlsSettings
from holdfast.postgres.layout import InstanceLayout
from holdfast.system.files import make_directory, write_if_changed
from holdfast.system.security.tls import watch_credentials


def build_verification_options(ca_file: Path | None) -> dict[str, str]:
    """Return the libpq options that verify the server and its name; none without ``ca_file``."""
    if ca_file is None:
        return {}
    # A path that cannot exist keeps libpq from looking for a client certificate in an inaccessible home directory.
    return {"sslmode": "verify-full", "sslrootcert": str(ca_file), "sslcert": "/dev/null/none"}


class ServerTlsFiles:
    """The server's copy of the host's credentials, which has the owner and the mode that PostgreSQL requires.

    Only verified files are copied, and the certificate shares a file with its key, so the server can start at any time.
    """

    def __init__(self, settings: TlsSettings | None, layout: InstanceLayout) -> None:
        """Do nothing without ``settings``. Raises `ConfigurationError` if the credentials are unusable."""
        self._credentials = None if settings is None else watch_credentials(settings)
        self._owner = layout.owner
        self._identity_file = layout.agent_dir / "tls" / "server.key"
        self.ca_file = None if settings is None else self._identity_file.with_name("ca.crt")

    @property
    def defaults(self) -> dict[str, str]:
        """The settings that the operator may override. Holdfast's own logins use no client certificates."""
        return {} if self.ca_file is None else {"ssl_ca_file": str(self.ca_file)}

    @property
    def parameters(self) -> dict[str, str]:
        """The settings that the operator cannot override."""
        if self.ca_file is None:
            return {}
        identity = str(self._identity_file)
        return {"ssl": "on", "ssl_cert_file": identity, "ssl_key_file": identity}

    def install(self) -> None:
        """Bring the copy up to date. The caller must reload the server. Raises `OSError`."""
        if self._credentials is None or self.ca_file is None:
            return
        credentials = self._credentials.get()
        make_directory(self.ca_file.parent, self._owner)
        write_if_changed(self.ca_file, credentials.ca_pem.decode("ascii", "ignore"), self._owner)
        write_if_changed(self._identity_file, credentials.identity_pem.decode("ascii", "ignore"), self._owner)
