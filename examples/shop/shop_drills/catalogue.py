"""The list of the shop's drills."""

from __future__ import annotations

import importlib

from shop_drills.trial import ShopDrill

MODULES = ("example",)
"""The modules of this package that define ``DRILLS``, a tuple of `ShopDrill`."""


def load_drills() -> dict[str, ShopDrill]:
    """Return the drills by name, in the order of their duties."""
    drills = [drill for name in MODULES for drill in importlib.import_module(f"shop_drills.{name}").DRILLS]
    return {drill.name: drill for drill in sorted(drills, key=lambda drill: (drill.duty[0], int(drill.duty[1:])))}
