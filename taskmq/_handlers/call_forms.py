"""List the other ways to write a call: by position or by name, and with or without an argument that has its default.

A key that has outlived its task's record has only the digest of the first call's JSON, so a repetition is recognized
by trying these forms (_stores/common/same_call.py). The most likely forms come first, because the caller tries only
the first ones.
"""

from collections.abc import Iterator, Mapping, Sequence
from inspect import Parameter
from itertools import combinations, islice, permutations

from msgspec import Raw, json

type Form = tuple[list[Raw], dict[str, Raw]]
"""The JSON of each positional argument and of each keyword argument."""

_SCALARS = (str, int, float, bool, type(None))


def forms_of(parameters: Sequence[Parameter], args: Sequence[Raw], kwargs: Mapping[str, Raw]) -> Iterator[Form]:
    """Yield the forms of a call of a function that has these named parameters, including the given form."""
    positional_names = [parameter.name for parameter in parameters if parameter.kind is not Parameter.KEYWORD_ONLY]
    if len(args) > len(positional_names):  # the others go to *args, so none can have a name
        return
    values = dict(zip(positional_names, args, strict=False)) | dict(kwargs)
    yield from _sorted_forms(parameters, positional_names, values)
    for positional_values, keyword_values in _sorted_forms(parameters, positional_names, values):
        for items in islice(permutations(keyword_values.items()), 1, None):
            yield positional_values, dict(items)


def _sorted_forms(
    parameters: Sequence[Parameter], positional_names: Sequence[str], values: Mapping[str, Raw]
) -> Iterator[Form]:
    """Yield the forms whose keywords are in the sequence of the parameters."""
    defaults = {
        parameter.name: Raw(json.encode(parameter.default))
        for parameter in parameters
        if type(parameter.default) in _SCALARS
    }
    all_values = defaults | dict(values)
    sequence = dict.fromkeys(name for name in (*(item.name for item in parameters), *values) if name in all_values)
    optional_names = [name for name, default in defaults.items() if all_values[name] == default]
    for count in range(len(optional_names) + 1):
        for included_names in combinations(optional_names, count):
            names = [name for name in sequence if name in included_names or name not in optional_names]
            for arity in range(len(positional_names), -1, -1):
                if names[:arity] == positional_names[:arity]:
                    keyword_values = {name: all_values[name] for name in names[arity:]}
                    yield [all_values[name] for name in names[:arity]], keyword_values
