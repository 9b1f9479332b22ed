"""What happens as the memory of callers fills up, in multiples of the limit.

Work that frees memory waits last, so that a full node keeps moving. Each predicate is a method of `Account`.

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
"""

from typing import Final

PRESSURE: Final = 1 / 2
FULL: Final = 1.0
INPUT: Final = 17 / 16
PARSING: Final = 9 / 8
RESPONSES: Final = 5 / 4
OVERCOMMIT: Final = 3 / 2
CLOSE_AT_ONCE: Final = 2.0

WINDOW_UPDATES: Final = 1 / 4
"""Added for the requests of a client with unread responses, because its window updates may be behind them."""
UNREAD_RESPONSES: Final = 1 / 64
"""Under pressure, a connection's unread responses may take this part of what is free."""
IN_TRANSIT: Final = 1 / 8
"""If connections that are being read or written hold this much, waiting for them frees memory."""
FAIR_SHARES: Final = 1 / 4
"""Divided equally among the callers, and then among their connections. Within its share, a caller waits later."""
FLOOR: Final = 1 / 4
"""Callers may always hold this much, in case it is the node's own memory that has grown."""
