"""Format SQL for reading, with one clause on each line and indented subqueries. Only white space is changed."""

import re
from collections.abc import Callable

WIDTH, INDENT = 120, "    "
_TOKEN = re.compile(r"\s*(?:--[^\n]*|'[^']*'|[(),]|[^\s(),']+)")
_CLAUSES = {"SELECT", "FROM", "WHERE", "GROUP", "ORDER", "UNION", "SET", "RETURNING", "INSERT", "CROSS", "LEFT", "JOIN"}
_INSIDE_CLAUSE = {("CROSS", "JOIN"), ("LEFT", "JOIN"), ("DISTINCT", "FROM"), ("DELETE", "FROM"), ("epoch", "FROM")}

Tree = list["str | Tree"]
"""Tokens, each with its preceding space. A nested list begins with its opening parenthesis, and lacks the other."""


def format_sql(text: str) -> str:
    stack: list[Tree] = [[]]
    for match in _TOKEN.finditer(text):
        token = re.sub(r"^\s+", " ", match[0])
        if token.strip() == "(":
            stack.append([token])
        elif token.strip() == ")":
            stack[-2].append(stack.pop())
        else:
            stack[-1].append(token)
    return "\n".join(_format_block(stack[0], ""))


def _flatten(tree: Tree) -> str:
    return "".join(node if isinstance(node, str) else f"{node[0]}{_flatten(node[1:]).strip()})" for node in tree)


def _fits(line: str) -> bool:
    return len(line) < WIDTH and "--" not in line


def _split(tree: Tree, begins_part: Callable[[str, str, str], bool]) -> list[Tree]:
    """Split before each node for which ``begins_part(previous word, word, next word)`` is true."""
    tokens = ["", *(node.strip() if isinstance(node, str) else "(" for node in tree), ""]
    parts: list[Tree] = []
    for position, node in enumerate(tree):
        if not parts or begins_part(*tokens[position : position + 3]):
            parts.append([])
        parts[-1].append(node)
    return parts


def _begins_clause(previous: str, word: str, following: str) -> bool:
    return (word in _CLAUSES and (previous, word) not in _INSIDE_CLAUSE) or following == "CONFLICT"


def _begins_item(previous: str, word: str, following: str) -> bool:
    return previous == "," or word in ("AND", "ELSE", "LIMIT") or "--" in previous + word


def _format_block(tree: Tree, indent: str) -> list[str]:
    if _fits(line := indent + _flatten(tree).strip()):
        return [line]
    return [line for clause in _split(tree, _begins_clause) for line in _format_clause(clause, indent)]


def _format_clause(clause: Tree, indent: str) -> list[str]:
    """Fill lines with the items of a clause. An item that needs several lines shares none with the next item."""
    keyword = _flatten(clause[:1]).strip()
    continuation = indent + "  " if keyword in ("WITH", *_CLAUSES) else indent
    lines: list[str] = []
    has_room = False
    for item in _split(clause, _begins_item):
        text = _flatten(item)
        if has_room and keyword != "WITH" and _fits(lines[-1] + text):
            lines[-1] += text
        else:
            item_lines = _format_item(item, continuation if lines else indent)
            lines += item_lines
            has_room = len(item_lines) == 1
    return lines


def _format_item(item: Tree, indent: str) -> list[str]:
    """Put the longest parenthesis of an item on its own lines, unless the item fits on one."""
    line, groups = indent + _flatten(item).strip(), [node for node in item if isinstance(node, list)]
    if _fits(line) or not groups:
        return [line]
    group = max(groups, key=lambda group: len(_flatten(group)))
    position = item.index(group)
    return [
        *_format_item([*item[:position], group[0]], indent),
        *_format_block(group[1:], indent + INDENT),
        *_format_item([")", *item[position + 1 :]], indent),
    ]
