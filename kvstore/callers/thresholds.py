"""The thresholds at which work starts to wait as callers fill the node's memory. `kvstore.callers.accounts` uses them.

A threshold is a multiple of the memory limit for callers. For example, with a limit of 512 MiB, `INPUT` (17/16) makes
the node stop reading from connections once callers hold 544 MiB. Work that frees memory has the highest thresholds, so
that a full node keeps moving. Each predicate in the table is a method of `Account`.

| In use | Constant      | What waits, or what happens                        | Predicate                |
| ------ | ------------- | -------------------------------------------------- | ------------------------ |
| 1/2    | PRESSURE      | responses to a client with too many unread ones    | can_build_response       |
| 1      | FULL          | new watches                                        | can_create_watch         |
| 1      | FULL          | large responses and events                         | can_build_large_response |
| 1      | FULL          | the rest of a large upload                         | can_reserve_upload       |
| 17/16  | INPUT         | a connection's next input                          | can_read_input           |
| 9/8    | PARSING       | large requests                                     | can_parse_large_request  |
| 5/4    | RESPONSES     | large responses, if something else fills the node  | can_build_large_response |
| 3/2    | OVERCOMMIT    | the limit rises this far if nothing else can go on |                          |
| 2      | CLOSE_AT_ONCE | a stalled connection gets no more time             |                          |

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

# The part of the limit that is divided equally between the callers, which gives each caller its *share*. A connection
# that stays within its part of that share may always be read, and may always create watches.
FAIR_SHARES: Final = 1 / 4

# Leaves room for light callers during a flood. For a caller within its share, each threshold from `FULL` to `RESPONSES`
# is at least `FULL + RESERVE / number of callers`.
RESERVE: Final = 1.0

# Added to the thresholds for uploads, input and parsing if a client has unread responses. The HTTP/2 window updates
# that unblock those responses may be queued behind more requests.
WINDOW_UPDATES: Final = 1 / 4

# Above `PRESSURE`, one connection's unread responses may take this part of the free memory.
UNREAD_RESPONSES: Final = 1 / 64

# If unfinished uploads and responses hold this part of the limit, the node waits for them instead of exceeding it.
IN_TRANSIT: Final = 1 / 8

# Memory that no account has declared lowers the limit, but not below this part of it, because that memory may be the
# node's own.
FLOOR: Final = 1 / 4
