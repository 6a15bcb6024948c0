"""The optional store protocols and their marker methods."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from taskmq.errors import ConfigError
from taskmq.transport import features
from taskmq.transport.base import Store
from taskmq.transport.markers import MARKERS
from taskmq.transport.protocols.large_workflows import CountsSteps
from taskmq.transport.protocols.partition_lookup import SkipsCounts


def test_every_optional_protocol_is_exported_and_documented():
    manual = (Path(__file__).parents[2] / "docs/development/conformance.md").read_text(encoding="utf-8")
    for protocol, marker in MARKERS.items():
        if protocol in (CountsSteps, SkipsCounts) or "This protocol is private" in protocol.__doc__:
            continue
        assert protocol.__name__ in features.__all__
        assert hasattr(protocol, marker)
        assert f"| `{protocol.__name__}` | `{marker}` |" in manual


def test_a_marker_method_selects_only_its_protocol():
    for protocol, marker in MARKERS.items():
        store = SimpleNamespace(**{marker: print})
        assert [other for other in MARKERS if features.supports(store, other)] == [protocol]
        assert features.require(store, protocol, "unsupported") is store


def test_require_rejects_a_store_without_the_marker_method():
    with pytest.raises(ConfigError, match="use another store"):
        features.require(object(), features.Delays, "use another store")


def test_supports_rejects_a_protocol_that_is_not_optional():
    with pytest.raises(TypeError, match="not an optional store protocol"):
        features.supports(object(), Store)
