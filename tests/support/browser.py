"""Headless browser for report tests (the chromium package on Debian and Ubuntu)."""

import shutil
import subprocess
from pathlib import Path

import pytest

_NAMES = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")


def find_browser() -> str | None:
    return next((found for name in _NAMES if (found := shutil.which(name)) is not None), None)


def require_browser() -> str:
    """Return the browser's path, or skip the test if none is installed."""
    return find_browser() or pytest.skip("no browser to open the page with: install chromium")


def dump_dom(browser: str, page: Path, scratch: Path) -> str:
    """Return the DOM after the page has loaded."""
    return _run(browser, page, scratch, "--dump-dom")


def take_screenshot(browser: str, page: Path, scratch: Path) -> Path:
    """Render the page to a PNG file and return its path."""
    file = scratch / f"{page.stem}.png"
    _run(browser, page, scratch, "--window-size=1100,3200", f"--screenshot={file}")
    return file


def _run(browser: str, page: Path, scratch: Path, *options: str) -> str:
    profile = f"--user-data-dir={scratch / 'profile'}"
    return subprocess.run(
        [browser, "--headless", "--no-sandbox", "--disable-gpu", profile, *options, page.as_uri()],
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    ).stdout
