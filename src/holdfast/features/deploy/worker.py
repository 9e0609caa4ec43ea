"""The methods that commands may call in a worker process (`holdfast.agent.worker`)."""

from typing import Final

from holdfast.api.worker import MethodTable
from holdfast.features.deploy.apply.queries import ObjectManager

ALLOWED_METHODS: Final[MethodTable] = {
    ObjectManager: (
        ObjectManager.read_parameter_types,
        ObjectManager.read_catalog,
        ObjectManager.read_extensions,
        ObjectManager.list_missing_triggers,
        ObjectManager.install_subscription_trigger,
        ObjectManager.has_locale,
        ObjectManager.change_roles,
        ObjectManager.change_database,
    ),
}
READ_ONLY_METHODS: Final[MethodTable] = {}
