"""The commit of each release that has changed a stored format. No other file names one."""

COMMITS = {
    "0.1-first": "6114b79",
    "0.1": "a19ad39",
    "1.0": "4f55eea9",
    "1.1": "388bc299",
    "1.2": "a4d504f4",
    "1.3": "782b15bd",
    "1.4": "790fb1b7",
    "1.5": "d00460b1",
    "1.6": "47217eac",
    "2.0": "855f34f9",
    "3.0": "336b5633",
    "4.0": "1b749e40",
}
"""Two commits had the version 0.1.0."""

RELEASES = tuple(COMMITS)
LAST_RELEASE = "3.0"
"""The release before the checkout's version. CI runs its processes and its manual with the checkout."""


def is_at_least(release: str, first_release: str) -> bool:
    """Return whether a release is ``first_release`` or a later one."""
    return RELEASES.index(release) >= RELEASES.index(first_release)
