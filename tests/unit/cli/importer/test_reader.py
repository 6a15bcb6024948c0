"""Reading CSV and JSON Lines."""

import io
import json

import pytest

from taskmq.cli.importer.reader import Format, Reading, Row, RowError, read_rows
from taskmq.cli.importer.row_mapper import RowKeys


def rows(data: bytes, form: Format = "csv") -> list[Row]:
    return list(read_rows(io.BytesIO(data), Reading(form))[1])


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"a,b\n1,2\n3,4\n", [(2, {"a": "1", "b": "2"}), (3, {"a": "3", "b": "4"})]),
        (b"a,b\r\n1,2\r\n", [(2, {"a": "1", "b": "2"})]),
        (b"\xef\xbb\xbfa\n1", [(2, {"a": "1"})]),
        (b"a,b\n\n1,\n", [(3, {"a": "1", "b": ""})]),
        (b'a,b\n"x\ny",2\n3,"4 ""q"""\n', [(2, {"a": "x\ny", "b": "2"}), (4, {"a": "3", "b": '4 "q"'})]),
        ("a\nŻółć\n".encode(), [(2, {"a": "Żółć"})]),
        (b"a\n", []),
    ],
)
def test_csv_is_read_with_the_line_each_row_starts_on(data: bytes, expected: list[tuple[int, dict[str, str]]]) -> None:
    assert rows(data) == expected


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b'{"a": 1}\n{"a": [2]}\n', [(1, {"a": 1}), (2, {"a": [2]})]),
        (b'\n{"a": null}', [(2, {"a": None})]),
        (b"", []),
        (b'\xef\xbb\xbf[{"a": 1},\r\n {"a": [2]}]\r\n', [(1, {"a": 1}), (2, {"a": [2]})]),
        (b'\n[\n  {\n    "a": 1\n  },\n  {\n    "a": 2\n  }\n]', [(3, {"a": 1}), (6, {"a": 2})]),
        (b'{\n  "a": 1\n}\n{\n  "a": 2\n}\n', [(1, {"a": 1}), (4, {"a": 2})]),
        (b"[]", []),
    ],
)
def test_json_is_read_object_by_object(data: bytes, expected: list[tuple[int, dict[str, object]]]) -> None:
    assert rows(data, "jsonl") == expected


@pytest.mark.parametrize(
    ("form", "data", "expected_error"),
    [
        ("csv", b"", "line 1: no header"),
        ("csv", b"a,a\n", "line 1: the header names a column 'a' twice"),
        ("csv", b"a,,b\n", "line 1: column 2 has no name"),
        ("csv", b"a,b\n1,2\n3\n", "line 3: 1 cell, but the header has 2; it begins with '3'"),
        ("csv", b"a,b\n1,2,3\n", "line 2: 3 cells, but the header has 2; a value that contains the separator"),
        ("csv", b"a\n1,2\n", "line 2: 2 cells, but the header has 1"),
        ("csv", b'a\n"x\ny\n', "line 2: not CSV: unexpected end of data"),
        ("csv", b"a\n1\n\xff\n", "line 3: not UTF-8 (invalid start byte); specify the encoding"),
        ("csv", b'a\n"x\n\xff"\n', "line 3: not UTF-8"),
        ("csv", b"PK\x03\x04\x14\x00", "line 1: this is a workbook, not text; save the sheet as CSV"),
        ("csv", b"a\xff\n", "line 1: not UTF-8"),
        pytest.param("csv", b"a\r\n" + b"1\r\n" * 50_000 + b"\xff", "line 50,002: not UTF-8", id="late byte"),
        ("jsonl", b'{"a": 1}\n{"a": \n', "line 2: not JSON"),
        ("jsonl", b"[[1]]\n", "line 1: not a JSON object but an array"),
        ("json", b'[\n{"a": 1},\n{"a" 2}]', "line 3: not JSON"),
        ("json", b'[\n{"a": 1},\n', "line 3: the file ends in the middle of a JSON value"),
        ("json", b'[{"a": 1}]\n{"a": 2}', "line 1: unexpected data after the end"),
        ("json", b'[{"a": NaN}]', "line 1: not JSON: JSON is malformed: invalid character (byte 6), at 'NaN}'"),
        ("json", b"[\n// first\n{}]", "line 2: not JSON: Expecting value, at '// first"),
        ("jsonl", b"1\n", "line 1: not a JSON object but a number"),
        ("jsonl", b'{"a": 1}\n\n{"a": "\xc3"}\n', "line 3: not UTF-8"),
    ],
)
def test_parse_error_names_line(form: Format, data: bytes, expected_error: str) -> None:
    with pytest.raises(RowError) as fault:
        rows(data, form)
    assert str(fault.value).startswith(expected_error)


@pytest.mark.parametrize("escaped", [True, False])
def test_single_line_array_parses_at_any_chunk_boundary(monkeypatch: pytest.MonkeyPatch, escaped: bool) -> None:
    values = [{"a": 'a rather long "🦉" ż', "b": [False, None, -1.5e-30]}] * 2
    data = json.dumps(values, ensure_ascii=escaped).encode()
    monkeypatch.setattr("taskmq.cli.importer.json_reader._CHUNK", 1)
    for size in range(1, len(data)):
        monkeypatch.setattr("taskmq.cli.importer.reader._PIECE", size)
        assert rows(data, "json") == [(1, value) for value in values]
        with pytest.raises(RowError, match="data after the end"):
            rows(data + b"\n\n" + data, "json")
        with pytest.raises(RowError, match="line 1: not UTF-8"):
            rows(data[:-1] + b"\xff", "json")


def test_single_line_array_is_streamed() -> None:
    source = io.BytesIO(b"[" + b'{"a": 1}, ' * 200_000 + b"{}]")
    _, row_iterator = read_rows(source, Reading("json"))
    assert next(row_iterator).values == {"a": 1}
    assert source.tell() < 200_000


TABLE = [{"a": "1", "b": "x y"}, {"a": "2", "b": "ż"}]


@pytest.mark.parametrize(
    "data",
    [
        "a;b\n1;x y\n2;ż\n".encode(),
        "a\tb\r\n1\tx y\r\n2\tż\r\n".encode("utf-8-sig"),
        "a|b\n1|x y\n2|ż\n".encode(),
        "a,b\r1,x y\r2,ż\r".encode(),
        'a, b\n1, "x y"\n2, ż\n'.encode(),
        " a ,b,\n1,x y,\n  \n,,\n2,ż,\n".encode(),
        "sep=;\na;b\n1;x y\n2;ż\n".encode(),
    ],
)
def test_a_table_is_the_same_however_it_is_saved(data: bytes) -> None:
    """Separators, a BOM, line ends, blanks, empty columns at the right and empty lines change no value."""
    assert [row.values for row in rows(data)] == TABLE


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1250"])
def test_other_encoding_must_be_specified(encoding: str) -> None:
    data = "a,b\r\n1,x y\r\n2,ż\r\n".encode(encoding)
    with pytest.raises(RowError, match=r"not UTF-8 .*--encoding"):
        rows(data)
    assert [row.values for row in read_rows(io.BytesIO(data), Reading("csv", encoding))[1]] == TABLE


def test_ambiguous_separator_is_rejected() -> None:
    """A header that is a table by commas and by semicolons is refused unless the user says which one counts."""
    data = b"a;b,c\n1;2,3\n"
    with pytest.raises(RowError, match="commas and semicolons both split the header into columns"):
        rows(data)
    assert [row.values for row in read_rows(io.BytesIO(data), Reading("csv", separator=";"))[1]] == [
        {"a": "1", "b,c": "2,3"}
    ]


def keys(data: bytes, source: str = "a.csv", handler: str = "h") -> list[str]:
    row_keys = RowKeys(source, handler)
    return [row_keys.key(row) for row in rows(data)]


def test_the_same_rows_have_the_same_keys() -> None:
    assert keys(b"a\n1\n2\n") == keys(b"a\n1\n2\n3\n")[:2]


def test_equal_rows_have_different_keys() -> None:
    assert len(set(keys(b"a\n1\n1\n2\n1\n"))) == 4


def test_an_inserted_row_leaves_the_keys_of_the_others() -> None:
    assert set(keys(b"a\n1\n2\n1\n")) < set(keys(b"a\n1\n9\n2\n1\n"))


@pytest.mark.parametrize(("source", "handler"), [("b.csv", "h"), ("a.csv", "i")])
def test_another_source_or_handler_has_other_keys(source: str, handler: str) -> None:
    assert not set(keys(b"a\n1\n")) & set(keys(b"a\n1\n", source, handler))


def test_the_order_of_columns_does_not_change_a_key() -> None:
    assert keys(b"a,b\n1,2\n") == keys(b"b,a\n2,1\n")


def texts_of(lines, quoting=None):
    data = "".join(f"{line}\n" for line in ["label\ttext", "ham\tfirst", *lines]).encode()
    return [(row.line, row.values["text"]) for row in read_rows(io.BytesIO(data), Reading("csv", quoting=quoting))[1]][
        1:
    ]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (['ham\t"Yes"', 'ham\t"Soon" is not a date'], [(3, '"Yes"'), (4, '"Soon" is not a date')]),
        (['ham\t"Never closed', "", "ham\tCall me"], [(3, '"Never closed'), (5, "Call me")]),
        (['"ham\t27"'], [(3, '27"')]),
        (
            ['ham\t"Yes"', 'ham\t"a ""b"""', 'ham\tThe screen is 27"'],
            [(3, "Yes"), (4, 'a "b"'), (5, 'The screen is 27"')],
        ),
        (['ham\t"two', 'lines"', 'ham\t"a\tb"'], [(3, "two\nlines"), (5, "a\tb")]),
    ],
)
def test_quotation_marks_of_a_tsv_are_text_only_if_csv_quoting_fails(lines, expected):
    assert texts_of(lines) == expected


def test_tsv_whose_lines_quoting_would_join_needs_an_option():
    lines = ['ham\t"Keep going', 'ham\tThe screen is 27"']
    with pytest.raises(RowError, match=r"line 3: .* --quoting none .* --quoting csv"):
        texts_of(lines)
    assert texts_of(lines, "none") == [(3, '"Keep going'), (4, 'The screen is 27"')]
    assert texts_of(lines, "csv") == [(3, "Keep going\nham\tThe screen is 27")]
