"""The division of pg_waldump's output into records."""

import asyncio
import time

from holdfast.postgres.wal.waldump_runner import _read_records


async def test_newlines_in_a_message_prefix_are_skipped_in_bulk() -> None:
    prefix = b"\n" * 5_000_000
    stream = asyncio.StreamReader()
    stream.feed_data(
        b"rmgr: LogicalMessage len (rec/tot): %d/%d, tx: 7, lsn: 0/1, prev 0/0, desc: " % ((len(prefix) + 55,) * 2)
        + b'MESSAGE transactional, prefix "%b"; payload (0 bytes): \nrmgr: Heap\n' % prefix
    )
    stream.feed_eof()
    began_s = time.thread_time()
    records = [record async for batch in _read_records(stream, b" zone") for record in batch]
    assert time.thread_time() - began_s < 1
    assert records[1:] == [b"rmgr: Heap"]
