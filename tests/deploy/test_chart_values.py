"""Gives every value of the chart as null, empty, misspelled and of the wrong type. No slip may change what is deployed.

Helm deletes a key that is set to null before it validates the values, so only the schema's `required` refuses a null.
"""

import json
import subprocess
from collections.abc import Iterator
from functools import cache

import pytest
import yaml

from tests.deploy.hosts import ROOT

pytestmark = pytest.mark.needs("helm")

CHART = ROOT / "deploy/helm/kvstore"
DEFAULTS = yaml.safe_load((CHART / "values.yaml").read_text())
# These enable the optional templates, and spare Helm the generation of keys.
BASE = {
    "image": {"repository": "kvstore"},
    "tls": {"nodeSecret": "node", "rootSecret": "root"},
    "archive": {"url": "s3://bucket/prefix"},
    "serviceMonitor": {"enabled": True},
}
# Null is Helm's way to drop a default. OpenShift, for one, assigns the ids itself.
REMOVABLE = {"resources", "runAsUser", "runAsGroup", "fsGroup", "fsGroupChangePolicy"}


def merged(base: dict, path: str, value: object) -> dict:
    name, _, rest = path.partition(".")
    return base | {name: merged(base.get(name, {}), rest, value) if rest else value}


def without_empty(value: object) -> object:
    """Drop the fields that are null or empty, which Kubernetes treats alike."""
    if isinstance(value, dict):
        return {name: without_empty(item) for name, item in value.items() if item not in (None, "", [], {})}
    return list(map(without_empty, value)) if isinstance(value, list) else value


@cache
def _render(values: str) -> object:
    command = ["helm", "template", "kv", CHART, "--values=-"]
    result = subprocess.run(command, input=values, text=True, capture_output=True, check=False)
    assert "nil pointer" not in result.stderr
    return None if result.returncode else without_empty(list(yaml.load_all(result.stdout, yaml.CSafeLoader)))


def render(path: str, value: object) -> object:
    """Return the chart's objects with one value changed, or None if Helm refuses it."""
    return _render(json.dumps(merged(BASE, path, value)))


def all_values(values: dict, prefix: str = "") -> Iterator[object]:
    for name, default in values.items():
        yield pytest.param(prefix + name, default, id=prefix + name)
        if isinstance(default, dict) and name != "resources":
            yield from all_values(default, f"{prefix}{name}.")


@pytest.mark.long
@pytest.mark.parametrize(("path", "default"), list(all_values(DEFAULTS)))
def test_slip_is_refused_or_changes_nothing(path: str, default: object) -> None:
    if path.rpartition(".")[2] in REMOVABLE:
        assert render(path, None) is not None
    else:
        assert render(path, None) is None or (not default and render(path, None) == render(path, default))
    if default:
        assert render(path, "") is None
    assert render(path, "false" if isinstance(default, bool) else False) is None
    assert render(path + "x", default or "x") is None


@pytest.mark.parametrize(("path", "default"), list(all_values(DEFAULTS)))
def test_null_that_an_installation_accepts_is_valid_when_reused(path: str, default: object) -> None:
    """With `--reuse-values`, Helm validates the null instead of deleting its key."""
    schema = field = json.loads((CHART / "values.schema.json").read_text())
    for name in path.split("."):
        parent, field = field, field["properties"][name]
    if "$ref" in field:
        field = schema["definitions"][field["$ref"].rpartition("/")[2]]
    allows_null = "null" in field.get("type", ()) or None in field.get("enum", ())
    assert allows_null != (name in parent.get("required", ()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("tls.requireClientCertificate", None),
        ("tls.requireClientCertificate", ""),
        ("networkPolicy.enabled", None),
        ("networkPolicy.clientFrom", [{"podSelector": {"matchLabels": {"app": "shop"}}}]),
        ("networkPolicy.clientsFrom", None),
        ("networkPolicy.metricsFrom", None),
        ("podSecurityContext", None),
        ("service.extraSpec", {"loadBalancerSourceRange": ["192.0.2.0/24"]}),
        # This is what `--set` makes of a list whose only entry has an empty value.
        ("networkPolicy.clientsFrom", []),
        ("networkPolicy.metricsFrom", []),
        ("service.extraSpec", {"loadBalancerSourceRanges": []}),
        ("networkPolicy.clientsFrom", "none"),
        ("networkPolicy.clientsFrom", [{"podSelector": {"matchLabels": {}}}]),
        # Kubernetes drops the fields that are unknown or null, and a selector without fields selects every pod.
        ("networkPolicy.clientsFrom", [None]),
        ("networkPolicy.clientsFrom", [{"podSelector": {"matchLabel": {"app": "shop"}}}]),
        ("networkPolicy.clientsFrom", [{"podSelector": {"matchLabels": None}}]),
        ("networkPolicy.clientsFrom", [{"namespaceSelector": {}, "podSelector": None}]),
        ("networkPolicy.metricsFrom", [{"namespaceSelector": {}, "podSelecter": {"matchLabels": {"app": "shop"}}}]),
        ("networkPolicy.metricsFrom", [{"ipBlock": {"cidr": "10.0.0.0/8", "exept": ["10.1.0.0/16"]}}]),
    ],
)
def test_slip_that_would_let_others_in_is_refused(path: str, value: object) -> None:
    assert render(path, value) is None


@pytest.mark.parametrize("url", ["/tmp/archive", "file:///tmp/archive", "s3:/bucket", "s3:///prefix"])
def test_archive_that_would_end_with_its_pod_or_has_no_bucket_is_refused(url: str) -> None:
    assert render("archive.url", url) is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("global", {"region": "eu"}),  # Helm passes this to a subchart
        ("enabled", True),  # the usual condition of a subchart
        ("tls.requireClientCertificate", False),
        ("archive.drillHours", "0.5"),  # `--set` takes a fraction for a string
        ("podSecurityContext.supplementalGroups", [5]),
        (
            "networkPolicy.clientsFrom",
            [
                {"namespaceSelector": {}, "podSelector": {"matchExpressions": [{"key": "a", "operator": "Exists"}]}},
                {"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}},
            ],
        ),
    ],
)
def test_deliberate_value_is_accepted(path: str, value: object) -> None:
    assert render(path, value) is not None


@pytest.mark.parametrize("value", [True, False, None])
def test_pods_require_init_only_on_request(value: bool | None) -> None:
    """The value is missing, as if it were null, after `--reuse-values` from a release that did not have it."""
    objects = render("requireInit", value)
    assert objects is not None
    assert ("--require-init" in json.dumps(objects)) == bool(value)
