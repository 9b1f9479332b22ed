"""The thresholds at which work starts to wait as callers fill the node's memory.

A threshold is a multiple of the memory limit for callers. For example, with a limit of 512 MiB, `INPUT` (17/16) makes
the node stop reading from connections once callers hold 544 MiB. Work that leads to memory being freed has the highest
thresholds, so that a full node keeps making progress. Each predicate in the table is a method of `Account`.

| Threshold | Constant  | What waits above the threshold                              | Predicate                |
| --------- | --------- | ----------------------------------------------------------- | ------------------------ |
| 1/2       | PRESSURE  | responses to a client that has too many unread responses    | can_build_response       |
| 1         | FULL      | new watches                                                 | can_create_watch         |
| 1         | FULL      | large responses and events                                  | can_build_large_response |
| 1         | FULL      | receiving the rest of a large request                       | can_reserve_upload       |
| 17/16     | INPUT     | reading a connection's next input                           | can_read_input           |
| 9/8       | PARSING   | parsing large requests                                      | can_parse_large_request  |
| 5/4       | RESPONSES | large responses and events (replaces `FULL`; see below)     | can_build_large_response |

Large responses normally wait at `FULL`, until clients free memory by reading earlier responses. That does not help if
the connections with unread responses hold less than 1/8 of the limit (`IN_TRANSIT`), for example because watches hold
the memory. In that case, large responses wait only at the higher threshold `RESPONSES`.

Two more thresholds govern what the node does when waiting does not help:

- `OVERCOMMIT` (3/2): if tasks wait for memory and no work in progress would free any, the node raises the limit step by
  step, up to this multiple.
- `CLOSE_AT_ONCE` (2): the time that a stalled connection is given before it is closed shrinks as callers exceed the
  limit, and reaches zero at this multiple.

The remaining constants adjust those thresholds, and are explained where they are defined.
"""

from typing import Final

PRESSURE: Final = 1 / 2
FULL: Final = 1.0
INPUT: Final = 17 / 16
PARSING: Final = 9 / 8
RESPONSES: Final = 5 / 4
OVERCOMMIT: Final = 3 / 2
CLOSE_AT_ONCE: Final = 2.0

# The fraction of the limit that is divided equally between the callers, which gives each caller its *share*. A caller's
# share is in turn divided equally between its connections. While a connection stays within its part, the node always
# reads its input and lets it create watches.
FAIR_SHARES: Final = 1 / 4

# Keeps memory available for light callers while another caller floods the node. A caller that is within its share gets
# higher thresholds: for that caller, each threshold from `FULL` to `RESPONSES` is at least
# `FULL + RESERVE / number of callers`. With two callers, that is 1.5 times the limit.
RESERVE: Final = 1.0

# Added to the thresholds for uploads, input and parsing if a client has unread responses. HTTP/2 flow control may be
# holding those responses back until the client's next window update. That update may be queued in the connection's
# input, behind further requests. With the higher thresholds, the node keeps reading requests, gets to the update, and
# can send the responses.
WINDOW_UPDATES: Final = 1 / 4

# Once callers hold more than `PRESSURE` times the limit, one connection's unread responses may take at most this
# fraction of the free memory.
UNREAD_RESPONSES: Final = 1 / 64

# If the connections with unfinished uploads or unread responses hold at least this fraction of the limit, the node
# expects those transfers to free enough memory. It then waits for the transfers, instead of allowing callers to exceed
# the limit.
IN_TRANSIT: Final = 1 / 8

# The process may use memory that is not charged to any account. That memory lowers the callers' limit, but never below
# this fraction of the configured limit. There is a floor because that memory may be the node's own, and have nothing to
# do with callers.
FLOOR: Final = 1 / 4
