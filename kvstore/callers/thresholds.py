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

The next constants adjust those thresholds. A caller's *share* is FAIR_SHARES divided by the number of callers.

| Size | Constant         | Rule                                                                                     |
| ---- | ---------------- | ---------------------------------------------------------------------------------------- |
| 1/4  | FAIR_SHARES      | a connection within its part of a share may always be read and create watches            |
| 1    | RESERVE          | for a caller within its share, FULL to RESPONSES are at least FULL + RESERVE / callers   |
| 1/4  | WINDOW_UPDATES   | added to the thresholds for uploads, input and parsing, if a client has unread responses |
| 1/64 | UNREAD_RESPONSES | under pressure, a connection's unread responses may take this part of what is free       |
| 1/8  | IN_TRANSIT       | if transfers hold this much, the node waits for them instead of exceeding the limit      |
| 1/4  | FLOOR            | memory that the accounts have missed lowers the limit, but not below this                |
"""

from typing import Final

PRESSURE: Final = 1 / 2
FULL: Final = 1.0
INPUT: Final = 17 / 16
PARSING: Final = 9 / 8
RESPONSES: Final = 5 / 4
OVERCOMMIT: Final = 3 / 2
CLOSE_AT_ONCE: Final = 2.0

FAIR_SHARES: Final = 1 / 4
RESERVE: Final = 1.0
WINDOW_UPDATES: Final = 1 / 4  # the HTTP/2 window updates that unblock responses may be queued behind requests
UNREAD_RESPONSES: Final = 1 / 64
IN_TRANSIT: Final = 1 / 8
FLOOR: Final = 1 / 4  # the missed memory may be the node's own, and not due to callers
