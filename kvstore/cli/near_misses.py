"""Recognizes misspelled names of settings, in places where an unknown name may also belong to another program."""

import re
from collections.abc import Collection, Iterable
from typing import Final

from kvcommon.spelling import edit_distance

# At this value, DATA_DRI resembles DATA_DIR, but LOG_FILE does not resemble KEY_FILE, nor CONFIG_DIR resemble CONFIG.
_SIMILARITY_MIN: Final = 0.8
_SHORT_NAME_LETTERS: Final = 3  # a name this short is similar to unrelated words, as ID is to UID and PID
# These short names must match exactly, because they also resemble unrelated names, as CA_FILE resembles CACHE_FILE.
_SHORT_NAMES: Final = {
    "trusted_ca_file": ("ca", "rootca", "clientca", "trustedca"),
    "client_cert_auth": ("certauth", "clientauth"),
    "client_crl_file": ("crl", "clientcrl"),
    "client_cert_allowed_hostname": ("allowedhostname", "allowedhostnames", "clientallowedcn"),
    "peer_trusted_ca_file": ("peerca",),
    "peer_crl_file": ("peercrl",),
    "peer_cert_allowed_cn": ("allowedcn", "allowedcns"),
}


def find_intended(name: str, known: Iterable[str]) -> str | None:
    """Return the name in `known` that `name` most probably misspells, or None if it resembles none of them.

    Of several names that are equally close, the first is returned. Pass the names without a prefix that they all share,
    such as KV_, which would make short names look alike.
    """
    letters = _letters(name)
    similarities = {candidate: _similarity(letters, _letters(candidate)) for candidate in known}
    closest = max(similarities, key=similarities.__getitem__)
    return closest if similarities[closest] >= _SIMILARITY_MIN else None


def find_shortened_restriction(name: str) -> str | None:
    """Return the TLS setting that keeps callers out and of which `name` is a short form, such as TLS_CRL_FILE."""
    letters = re.sub("^(tls|ssl)", "", _without_file_suffix(_letters(name)))
    return next((setting for setting, short_names in _SHORT_NAMES.items() if letters in short_names), None)


def has_foreign_word(name: str, known: Collection[str]) -> bool:
    """Return whether `name` has a word that marks it as another program's or a script's.

    Usually that word is added to a name in `known`, as in APP_LOG_LEVEL and DATA_DIR_2. TLS_CERT_FILE is not an
    example, because TLS occurs in other settings.
    """
    words = name.upper().split("_")
    # A setting takes a whole address. LISTEN_PORT or ADVERTISE_IP is a part, from which a script builds the address.
    if words[0] in ("LISTEN", "ADVERTISE") and words[-1] in ("HOST", "IP", "PORT"):
        return True
    vocabulary = {"", "S", "NODE", "SERVER", "STORE"} | {word for candidate in known for word in candidate.split("_")}
    has_prefix = words[0] not in vocabulary and "_".join(words[1:]) in known
    has_suffix = words[-1] not in vocabulary and "_".join(words[:-1]) in known
    extra_word = words[0] if has_prefix else words[-1]
    # In PEEER_CRL_FILE or INITIAL_CLUSTER_STAET, the extra word is a misspelled part of a longer name.
    candidates = [word for word in vocabulary if word[:1] == extra_word[:1]]
    return (has_prefix or has_suffix) and all(_share_in_common(extra_word, word) < 0.75 for word in candidates)


def _letters(name: str) -> str:
    return re.sub("[^a-z0-9]", "", name.lower())


def _similarity(one: str, other: str) -> float:
    """Return a number from 0 for unrelated names to 1 for equal names."""
    if one == other:
        return 1.0
    has_swaps_only = sorted(one) == sorted(other)  # JION for JOIN, or CA_TRUSTED_FILE for TRUSTED_CA_FILE
    if has_swaps_only or _without_file_suffix(one) == _without_file_suffix(other):
        return 0.99
    if len(other) <= _SHORT_NAME_LETTERS:
        return 0.0
    return _share_in_common(one, other)


def _share_in_common(one: str, other: str) -> float:
    """Return the fraction of the letters of both names that need no edit. A replacement affects a letter of each."""
    total = len(one) + len(other)
    return (total - edit_distance(one, other, change_cost=2)) / total


def _without_file_suffix(letters: str) -> str:
    """Make CONFIG_FILE equal to CONFIG, and TRUSTED_CA_PATH equal to TRUSTED_CA_FILE."""
    return re.sub("(file|path)$", "", letters)
