"""Runs `kv-server`, and reports how long its event loop was blocked and how much its memory grew. Linux only.

Whoever connects to the port `--listen-client` + `REPORT_PORT_OFFSET` gets one line, once the node has become idle:
the most CPU seconds between two runs of a timer, and the peak growth in bytes, both since the previous report.
CPU time, unlike elapsed time, does not depend on what else the machine is doing.
"""

import asyncio
import ctypes
import gc
import re
import sys
import time
from pathlib import Path

from kvstore.cli import server

REPORT_PORT_OFFSET = 4
_IDLE_TICK_S = 0.0005  # a tick that used less CPU time than this did no work for a client
_IDLE_TICKS = 20
_BUSY_CPU_MAX_S = 0.2  # a report does not wait for more work than this


def memory_bytes(field: str) -> int:
    return int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0]) << 10


class Monitor:
    def __init__(self) -> None:
        self.idle_ticks = 0
        self.reset()
        self.tick()

    def reset(self) -> None:
        gc.collect()
        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))  # or the next input would reuse the last one's memory
        Path("/proc/self/clear_refs").write_text("5")  # resets VmHWM
        self.baseline_bytes, self.longest_s, self.last_tick_at = memory_bytes("VmRSS"), 0.0, time.process_time()

    def tick(self) -> None:
        now = time.process_time()  # includes other threads, which block the loop while they hold the GIL
        used_s, self.last_tick_at = now - self.last_tick_at, now
        self.longest_s = max(self.longest_s, used_s)
        self.idle_ticks = self.idle_ticks + 1 if used_s < _IDLE_TICK_S else 0
        asyncio.get_running_loop().call_later(0.001, self.tick)

    async def report(self, _reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.idle_ticks, deadline = 0, time.process_time() + _BUSY_CPU_MAX_S
        while self.idle_ticks < _IDLE_TICKS and time.process_time() < deadline:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.002)
        line = f"{self.longest_s} {memory_bytes('VmHWM') - self.baseline_bytes}\n"
        self.reset()
        writer.write(line.encode())
        writer.close()


async def run_with_monitor(node) -> None:
    host, port = sys.argv[sys.argv.index("--listen-client") + 1].split(":")
    async with await asyncio.start_server(Monitor().report, host, int(port) + REPORT_PORT_OFFSET):
        await node


if __name__ == "__main__":
    run_node = server.run_node
    server.run_node = lambda node: run_node(run_with_monitor(node))
    server.main()
