"""Refuses a misspelled environment variable of the client, such as `KV_ENDPOINT` for `KV_ENDPOINTS`.

If such a variable were ignored, a command could reach the wrong cluster, or connect without TLS. Other programs also
use names that begin with `KV_`, so only a name that is close to one of the client's variables is refused.
"""

import os
import re
from collections.abc import Collection
from typing import Final

from kvcommon.shell import quote
from kvcommon.spelling import edit_distance

# For each variable, a pattern for other usual names of the same setting, without `KV` and without underscores.
# `KV_CERT_FILE`, `KV_KEY_FILE` and `KV_TRUSTED_CA_FILE` are not listed, because they are variables of `kv-server`.
_OTHER_NAMES: Final = {
    "KV_ENDPOINTS": r"(CLIENT|CLUSTER|SERVER)ENDPOINTS?|ENDPOINTS?(LIST|URLS?)",
    "KV_CONTEXT": r"CTX|CONTEXTNAME",
    "KV_CACERT": r"CA(CE?RTS?|CERTIFICATE|BUNDLE)?(FILE|PATH)?",
    "KV_CERT": r"CLIENTCE?RT|CERTIFICATE|CERTPATH",
    "KV_KEY": r"CLIENTKEY",
    "KV_USER": r"USERNAME",
    "KV_PASSWORD": r"PASS|PWD",
    "KV_PASSWORD_FILE": r"PASS(WD)?FILE|PASSWORDPATH",
}
CLIENT_VARIABLES: Final = (*_OTHER_NAMES, "KV_TIMEOUT")  # a misspelled timeout does no harm, and is not refused
# A final number or a short word tells a script's own variables apart, as in KV_USER2 or KV_ENDPOINTS_QA. It is no typo.
_QUALIFIER: Final = re.compile(r"[0-9]$|_(?!CA_)[A-Z]{1,2}(_|$)", re.IGNORECASE)
_OTHER_WORDS: Final = ("CONTENT", "KEYS", "USERS")  # one letter away from a variable, but with a meaning of their own
_LONG_NAME: Final = 8  # a name with this many letters after `KV_` is recognizable even with two typos


def refuse_misspelled_variables(variables: Collection[str]) -> None:
    """Raise ValueError if the environment has a misspelling of one of `variables`, the variables that apply."""
    for name in sorted(name for name in os.environ if name[:2].upper() == "KV" and name not in _OTHER_NAMES):
        meant = find_meant_variable(name)
        # An empty variable, or one with the same value as the right variable, would change nothing.
        if meant in variables and os.environ[name] not in ("", os.environ.get(meant)):
            raise ValueError(
                f"{quote(name)} is set, but the client's variable is {meant}; rename it, or if it belongs to another "
                f"program, start this program with `env -u {quote(name)}`"
            )


def find_meant_variable(name: str) -> str:
    """Return the client's variable that `name` is or resembles, or "" if there is none."""
    if not name.upper().startswith("KV"):
        return ""
    letters = _letters(name)
    for variable, pattern in _OTHER_NAMES.items():
        if letters == _letters(variable) or re.fullmatch(pattern, letters):
            return variable
    has_other_prefix = name[2:3].isalnum()  # as in KVM_USER
    if has_other_prefix or _QUALIFIER.search(name) or letters in _OTHER_WORDS:
        return ""
    for variable in _OTHER_NAMES:
        right = _letters(variable)
        if edit_distance(letters, right) <= (2 if len(right) >= _LONG_NAME else 1):
            return variable
    return ""


def _letters(name: str) -> str:
    return re.sub(r"[^A-Z0-9]", "", name.upper()).removeprefix("KV")
