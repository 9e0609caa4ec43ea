"""A program that signs in to a forwarded console with the manual's files, and waits until it shows the primary."""

import asyncio
import sys
from pathlib import Path

from playwright.async_api import async_playwright

from tests.support.browser import require_browser
from tests.support.e2e.console import Console

_ORIGIN = "https://localhost:8008"


async def main(directory: Path, primary: str) -> None:
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=require_browser()) as browser,
    ):
        context = await browser.new_context(
            client_certificates=[{"origin": _ORIGIN, "pfxPath": directory / "console.p12", "passphrase": ""}]
        )
        console = Console(await context.new_page())
        await console.page.goto(f"{_ORIGIN}/console")
        await console.sign_in((directory / "token").read_text())
        await console.wait_for_primary(primary)
        await console.page.reload()
        await console.wait_for_primary(primary)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2]))
