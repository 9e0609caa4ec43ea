"""A program that serves S3 to pods from a directory. It prints its settings, and runs until its input ends."""

import asyncio
import json
import sys
from pathlib import Path

from holdfast_lab.sandbox.s3_server import run_s3_server

_NODE_ADDRESS = "10.244.0.1"


async def main(directory: Path) -> None:
    async with run_s3_server(directory, _NODE_ADDRESS) as server:
        print(json.dumps(server.settings), flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
