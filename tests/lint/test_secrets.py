"""Fields that may hold a secret cannot be printed. See docs/internals/untrusted-input.md."""

import ast
import re
from collections.abc import Iterator

from tests.support.project_files import ROOT, relative, syntax_of

_SECRET_NAME = re.compile(
    r"(^|(?<!without)_)(password|passphrase|secret|dsn|conninfo|key_pem|headers|api_key)s?$|webhook"
)
_URL_NAME = re.compile(r"(^|_)(url|uri|endpoint)s?$")
_COMMAND_NAME = re.compile(r"command$|^on_")
_PLAIN_TEXT = re.compile(r"\b(str|bytes)\b")

_PLAIN_SECRETS = {
    # Messages and records that exist to convey the secret.
    "CancelRequest.secret",
    "ExportOptions.webhook_url",
    "LoginCheckResult.md5_secret",
    "OwnerLogin.password",
    "ProxyBackends.secret",
    "RoleLookup.secret",
    "WorkerEnvironment.conninfo",
    # Working data that is never serialized.
    "AgentClient.headers",
    "ExistingRole.secret",
    "IssuedCertificate.key_pem",
    "MigrationTarget.dsn",
    "RoleChange.secret",
    "ServerCredentials.ldap_password",
    "ServerCredentials.md5_secret",
    "ServerPoll.primary_conninfo",
    "UserCredentials.password",
}
"""Exceptions, which must at least be left out of `repr`."""
_PUBLIC_URLS = {
    # A validator removes a password.
    "ClientApiSettings.urls",
    "DcsSettings.endpoints",
    # Written by `holdfast init`.
    "VipSettings.agent_url",
    "VipSettings.peer_urls",
    "VipSettings.proxy_url",
}


def list_text_fields() -> Iterator[tuple[str, str, str, bool]]:
    """Yield the file, class and name of each field with plain text, and whether `repr` omits it."""
    for path in ROOT.glob("src/**/*.py"):
        for model in (node for node in syntax_of(path).body if isinstance(node, ast.ClassDef)):
            for node in model.body:
                if isinstance(node, ast.AnnAssign) and _PLAIN_TEXT.search(ast.unparse(node.annotation)):
                    yield relative(path), model.name, ast.unparse(node.target), "repr=False" in ast.unparse(node)


def test_fields_for_secrets_have_the_type_secret() -> None:
    found = {
        f"{model}.{name}": is_hidden for _, model, name, is_hidden in list_text_fields() if _SECRET_NAME.search(name)
    }
    assert sorted(found.keys() - _PLAIN_SECRETS) == [], "use holdfast.core.model.secret.Secret"
    assert [name for name, is_hidden in found.items() if not is_hidden] == []


def test_urls_in_settings_are_secret_or_lose_their_password_and_commands_are_hidden() -> None:
    fields = [field[1:] for field in list_text_fields() if field[0].endswith("/settings.py")]
    urls = {f"{model}.{name}" for model, name, _ in fields if _URL_NAME.search(name)}
    assert urls == _PUBLIC_URLS, "use SecretUrl or PublicUrl"
    assert [name for _, name, is_hidden in fields if _COMMAND_NAME.search(name) and not is_hidden] == []
