"""The drills of the shop, as the commands ``holdfast lab drill`` and ``holdfast demo`` see them."""

import importlib
import pkgutil

import shop_drills
from shop_drills.kafka.scenario import CDC_KAFKA
from shop_drills.peak_hour.scenario import PEAK_HOUR
from shop_drills.runner import Demo, Series
from shop_drills.trial import ShopDrill

DEMO = Demo()
HOST_DRILLS = {drill.name: drill for drill in (PEAK_HOUR, CDC_KAFKA)}


def load_drills() -> dict[str, ShopDrill]:
    """Return the ``DRILLS`` of all modules of this package by name, in the order of their scenarios."""
    modules = [importlib.import_module(m.name) for m in pkgutil.iter_modules(shop_drills.__path__, "shop_drills.")]
    drills = [drill for module in modules for drill in getattr(module, "DRILLS", ())]
    return {
        drill.name: drill for drill in sorted(drills, key=lambda drill: (drill.scenario[0], int(drill.scenario[1:])))
    }


def list_series() -> list[Series]:
    """Return a series for each drill."""
    return [Series(drill.name, (drill,), drill.title, drill.fault, drill.proves) for drill in load_drills().values()]


def select_series(names: str) -> Series:
    """Return the drills in a comma-separated list, or all for ``shop``. Raises `KeyError` with an unknown name."""
    drills = load_drills()
    return Series(names, tuple(drills[name] for name in (drills if names == "shop" else names.split(","))))
