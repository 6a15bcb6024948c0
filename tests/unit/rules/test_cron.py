"""Cron expressions around daylight saving changes, compared with a brute-force implementation."""

import random
from datetime import UTC, datetime, timedelta
from itertools import islice, takewhile
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskmq._rules.cron import check_cron, check_zone, ticks
from taskmq.errors import InvalidArgument

MINUTE = timedelta(minutes=1)
WARSAW, LORD_HOWE = "Europe/Warsaw", "Australia/Lord_Howe"

ANSWERS = [
    (WARSAW, "30 2 * * *", "03-27 01:00", "03-27 02:30", "03-28 03:00", "03-29 02:30", "03-30 02:30", "03-31 02:30"),
    (WARSAW, "0 2,3 * * *", "03-27 01:30", "03-27 02:00", "03-27 03:00", "03-28 03:00", "03-29 02:00", "03-29 03:00"),
    (WARSAW, "0 */2 * * *", "03-27 23:00", "03-28 00:00", "03-28 04:00", "03-28 06:00", "03-28 08:00", "03-28 10:00"),
    (
        *(WARSAW, "30 2 * * *", "10-30 02:00", "10-30 02:30+02:00", "10-31 02:30+02:00", "11-01 02:30+01:00"),
        *("11-02 02:30", "11-03 02:30"),
    ),
    (
        *(WARSAW, "*/30 * * * *", "10-31 01:35", "10-31 02:00+02:00", "10-31 02:30+02:00", "10-31 02:00+01:00"),
        *("10-31 02:30+01:00", "10-31 03:00"),
    ),
    (
        *(LORD_HOWE, "45 1 * * *", "04-02 23:00", "04-03 01:45", "04-04 01:45+11:00", "04-05 01:45", "04-06 01:45"),
        "04-07 01:45",
    ),
    (
        *(LORD_HOWE, "0 */2 * * *", "04-03 23:00", "04-04 00:00", "04-04 02:00", "04-04 04:00", "04-04 06:00"),
        "04-04 08:00",
    ),
    (
        *(LORD_HOWE, "*/15 1-2 * * *", "04-04 01:20", "04-04 01:30+11:00", "04-04 01:45+11:00", "04-04 01:30+10:30"),
        *("04-04 01:45+10:30", "04-04 02:00"),
    ),
    (LORD_HOWE, "15 2 * * *", "10-01 22:30", "10-02 02:15", "10-03 02:30", "10-04 02:15", "10-05 02:15", "10-06 02:15"),
]
"""Zone, expression, after, the next five; local times of 2027. By brute force over zoneinfo, and no cron library."""


@pytest.mark.parametrize(("zone_name", "expression", "after", "expected"), [(*row[:3], row[3:]) for row in ANSWERS])
def test_fire_times_across_dst_changes(zone_name: str, expression: str, after: str, expected: tuple[str, ...]) -> None:
    """A fixed time fires once a day, whatever the clocks do; a running one whenever they show a match."""
    zone = ZoneInfo(zone_name)
    start = datetime.fromisoformat(f"2027-{after}").replace(tzinfo=zone)
    actual = [at.astimezone(zone).isoformat(" ", "minutes")[5:] for at in islice(ticks(expression, zone, start), 5)]
    assert [at if "+" in text else at[:11] for at, text in zip(actual, expected, strict=True)] == list(expected)


# ── brute force: minute by minute, from what the clocks showed ──

NAMES = {name: n for n, name in enumerate(["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"])}


def numbers(field: str, low: int, high: int) -> set[int]:
    """What a field allows."""
    values: set[int] = set()
    for part in field.split(","):
        span, _, step = part.partition("/")
        first, _, last = span.partition("-")
        begin = low if first == "*" else int(NAMES.get(first, first))
        end = high if first == "*" or (step and not last) else int(last or begin)
        values |= set(range(begin, end + 1, int(step or 1)))
    return values


def fires(expression: str, zone: ZoneInfo, after: datetime, until: datetime) -> list[datetime]:
    """The instants in (after, until] at which it fires. Days of the month are all allowed here."""
    minute, hour, _, _, weekday = expression.split()
    minutes, hours = numbers(minute, 0, 59), numbers(hour, 0, 23)
    weekdays = {day % 7 for day in numbers(weekday, 0, 7)}

    def matches(wall: datetime) -> bool:
        return wall.minute in minutes and wall.hour in hours and wall.isoweekday() % 7 in weekdays

    begin = after - timedelta(hours=3)
    instants = [begin + MINUTE * n for n in range(int((until - begin) / MINUTE) + 1)]
    wall_times = [(at, at.astimezone(zone).replace(tzinfo=None)) for at in instants]
    if minute.startswith("*") or hour.startswith("*"):
        return [at for at, wall in wall_times if matches(wall) and at > after]
    seen: set[datetime] = set()
    fire_times: set[datetime] = set()
    top = wall_times[0][1]
    for at, wall in wall_times:
        skipped = (top + MINUTE * n for n in range(1, max(1, int((wall - top) / MINUTE))))
        if any(map(matches, skipped)) or (wall not in seen and matches(wall)):
            fire_times.add(at)
        seen.add(wall)
        top = max(top, wall)
    return sorted(at for at in fire_times if at > after)


ZONES = [
    *(WARSAW, LORD_HOWE, "America/New_York", "Pacific/Apia", "America/Havana", "Africa/Cairo", "Asia/Beirut"),
    *("America/St_Johns", "Asia/Tehran", "America/Caracas", "Antarctica/Troll", "Africa/Casablanca", "Asia/Gaza"),
]
HALF_A_DAY = timedelta(hours=12)


def changes(zone: ZoneInfo) -> list[datetime]:
    """Half days of 2007 to 2028 within which the zone's offset changes."""
    days = (datetime(2007, 1, 1, tzinfo=UTC) + HALF_A_DAY * n for n in range(22 * 730))
    return [at for at in days if at.astimezone(zone).utcoffset() != (at + HALF_A_DAY).astimezone(zone).utcoffset()]


def field(chance: random.Random, low: int, high: int, star: float) -> str:
    """A random field, which is a star or a step so often."""
    kind = chance.random()
    if kind < star:
        return chance.choice(["*", f"*/{chance.choice([2, 3, 5, 7, 10, 15, 20, 30])}"])
    if kind < 0.8:
        return ",".join(map(str, sorted(chance.sample(range(low, high + 1), chance.randint(1, 3)))))
    first = chance.randint(low, high)
    return f"{first}-{chance.randint(first, high)}"


def test_random_expressions_agree_with_brute_force() -> None:
    """Random expressions, six hours each, around all changes of offset in thirteen zones."""
    chance = random.Random(11)
    transitions = [(zone, at) for zone in map(ZoneInfo, ZONES) for at in changes(zone)]
    for _ in range(150):
        zone, at = chance.choice(transitions)
        after = at + MINUTE * chance.randint(-300, 700)
        until = after + timedelta(hours=6)
        weekday = chance.choice(["*", "*", "SUN", "5-7"])
        expression = f"{field(chance, 0, 59, 0.3)} {field(chance, 0, 23, 0.4)} * * {weekday}"
        actual = list(takewhile(lambda tick, end=until: tick <= end, ticks(expression, zone, after)))
        assert actual == fires(expression, zone, after, until), (zone.key, expression, after)


# ── what is no expression, and no zone ──


@pytest.mark.parametrize(
    ("bad_expression", "text"),
    [
        ("0 3 * *", r"cron '0 3 \* \*' has 4 fields, not 5: minute hour day month weekday"),
        ("0 0 3 * * *", "has 6 fields, not 5: for seconds use every="),
        ("0 25 * * *", r"cron '0 25 \* \* \*': bad hour"),
        ("0 0 30 2 *", "bad day-of-month"),
        ("*/0 * * * *", "bad minute"),
        ("@reboot", "has 1 fields"),
        ("x" * 200_000, "cron is 200,000 characters long; 256 are allowed"),
        (None, "is not a string"),
    ],
)
def test_invalid_expression_error_names_field(bad_expression: object, text: str) -> None:
    with pytest.raises(InvalidArgument, match=text):
        check_cron(bad_expression)


@given(st.text(alphabet="0123456789*/,-#LW @\u00b2MONJA", max_size=40))
def test_arbitrary_string_parses_or_raises_invalid_argument(text: str) -> None:
    try:
        expression = check_cron(text)
    except InvalidArgument:
        return
    assert next(ticks(expression, ZoneInfo("UTC"), datetime(2027, 1, 1, tzinfo=UTC))) is not None


@pytest.mark.parametrize("name", ["CEST", "", "Europe", "../etc/passwd", "/etc/localtime", "a\0b", 7, "x" * 5000])
def test_invalid_time_zone_is_rejected(name: object) -> None:
    with pytest.raises(InvalidArgument, match="there is no time zone"):
        check_zone(name)


def test_aliases_expand_to_five_fields() -> None:
    assert check_cron("@Daily") == "0 0 * * *"
    assert check_cron(" 0  3 * * mon ") == "0 3 * * mon"
