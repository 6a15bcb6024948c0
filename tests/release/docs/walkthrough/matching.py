"""Compare the output on a page with the real output, apart from ids, times and the width of columns."""

import re

_ID = r"\b[0-9a-f]{32}\b"
_SPACE = r"\s+"
_VARIABLE_PATTERNS = {
    "timestamp": r"(?:\d{4}-\d\d-\d\d[ T])?\d\d:\d\d:\d\d(?:[.,]\d+)?(?:Z|\+00:00)?|\d{4}-\d\d-\d\d",
    "duration": r"\b\d[\d.,]* ?(?:ms|s|min|m|h|d)\b(?: \d+ ?(?:s|min|m|h)\b)?",
    "token_id": r"\b[0-9a-f]{16}\b",
    "worker": r"\b[\w.-]+[-:]\d+[-:][0-9a-f]{4,}\b",
}
_TOKEN = re.compile(
    rf"(?P<id>{_ID})|{'|'.join(f'(?P<{name}>{pattern})' for name, pattern in _VARIABLE_PATTERNS.items())}"
    r"|(?P<omission>\s*…\s*)|(?P<space>\s+)|(?P<word>\d+(?:[.,]\d+)*|\w+|.)"
)


class Outputs:
    """Compares outputs, and remembers the real id for each id on the page."""

    def __init__(self) -> None:
        self.real_ids: dict[str, str] = {}

    def match(self, shown_text: str, real_text: str, varying_words: tuple[str, ...] = ()) -> bool:
        """Return whether the real output is the one on the page, in which ``…`` stands for any text."""
        parts, new_ids = [], set()
        for token in _TOKEN.finditer(shown_text.strip()):
            kind, text = token.lastgroup, token[0]
            if kind == "id" and text not in self.real_ids:
                parts.append(f"(?P=id{text})" if text in new_ids else f"(?P<id{text}>{_ID})")
                new_ids.add(text)
            elif kind == "id":
                parts.append(self.real_ids[text])
            elif kind == "word":
                parts.append(r"[^\s,]+(?:,\d+)*" if text in varying_words else re.escape(text))
            else:
                parts.append(f"(?:{({'omission': '.*?', 'space': _SPACE} | _VARIABLE_PATTERNS)[kind]})")
        match = re.fullmatch("".join(parts), real_text.strip(), re.DOTALL)
        if match:
            self.real_ids |= {name.removeprefix("id"): real_id for name, real_id in match.groupdict().items()}
        return bool(match)

    def with_real_ids(self, text: str) -> str:
        """Replace the page's ids in a command with the real ones."""
        return re.sub(_ID, lambda match: self.real_ids.get(match[0], match[0]), text)

    def with_shown_ids(self, text: str) -> str:
        """Replace the real ids in an output with the page's."""
        shown_ids = {real_id: shown_id for shown_id, real_id in self.real_ids.items()}
        return re.sub(_ID, lambda match: shown_ids.get(match[0], match[0]), text)
