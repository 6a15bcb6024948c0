"""Where a server may push to. Essay: a name is not enough.

Whoever may change queues names a URL, and the server, which stands where others cannot reach, sends requests to it. So
it sends them only to hosts that its operator has listed. A listed name may still lead anywhere, to the server's own
machine for one, for its DNS belongs to somebody else and may change between a check and a connection. Therefore the
address is what is checked, and the connection is made to that very address: to a public one, or to one that the
operator has listed with the name. An address that is listed by itself may be a private one.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import NamedTuple
from urllib.parse import SplitResult, urlsplit

from taskmq._utils.urls import origin_of
from taskmq._utils.validation import covers, short
from taskmq.errors import ConfigError

PORTS = {"https": 443, "http": 80}
SETTING = "TASKMQ_PUSH_HOSTS"
RESOLVING = 5.0
_URL = re.compile(r"https?://[!-~]+\Z")
_HOST = re.compile(
    r"(?:(https?)://)?(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9*._-]+)(?::([0-9]{1,5}|\*))?(?:=([0-9A-Fa-f:./]+))?\Z"
)
_UNICAST = IPv6Network("2000::/3")
_NAT64 = IPv6Network("64:ff9b::/96")
"""What a name of IPv4 alone leads to in a network of IPv6 alone."""

Address = IPv4Address | IPv6Address


class Refused(Exception):
    """The server does not push there."""


class Host(NamedTuple):
    """An entry of the list. ``port`` None: any. ``within`` None: wherever the name leads, if that is public."""

    scheme: str
    name: str
    port: int | None
    within: IPv4Network | IPv6Network | None


class Place(NamedTuple):
    """A URL, taken apart. ``path`` is what stands in a request's first line."""

    scheme: str
    name: str
    port: int
    path: str

    @property
    def host(self) -> str:
        """As the header has it."""
        name = f"[{self.name}]" if ":" in self.name else self.name
        return name if self.port == PORTS[self.scheme] else f"{name}:{self.port}"

    def __str__(self) -> str:
        return f"{self.scheme}://{self.host}"


def read_host(text: str) -> Host:
    """``[http://]NAME[:PORT][=NETWORK]``, where ``*`` is any port; raises ConfigError."""
    match = _HOST.match(text)
    try:
        if match is None:
            raise ValueError
        scheme, name, port, network = match[1] or "https", match[2].strip("[]").lower(), match[3], match[4]
        within = ip_network(network) if network else _literal(name)
        number = None if port == "*" else int(port or PORTS[scheme])
        if number is not None and not 0 < number < 65536:
            raise ValueError
        return Host(scheme, name, number, within)
    except ValueError:
        told = "hooks.example.com, http://10.0.0.7:8080 or http://hooks.internal=10.0.0.0/8"
        raise ConfigError(f"{SETTING}: {short(text)} is no host like {told}") from None


def _place(parts: SplitResult) -> Place:
    """Raises ValueError."""
    if parts.scheme not in PORTS or not parts.hostname or "@" in parts.netloc or parts.fragment:
        raise ValueError
    port = PORTS[parts.scheme] if parts.port is None else parts.port
    path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    return Place(parts.scheme, parts.hostname.removesuffix("."), port, path)


def _literal(name: str) -> IPv4Network | IPv6Network | None:
    try:
        return ip_network(name)
    except ValueError:
        return None


def meant(address: Address) -> Address:
    """The address that a connection ends at: an IPv6 address may only wrap one of IPv4."""
    if isinstance(address, IPv6Address) and (address.ipv4_mapped or address in _NAT64):
        return IPv4Address(int(address) & 0xFFFFFFFF)
    return address


def is_public(address: Address) -> bool:
    """Whether anybody could reach it, as far as the address says."""
    if isinstance(address, IPv6Address) and (
        address not in _UNICAST or address.sixtofour or address.teredo  # these lead through a tunnel to any address
    ):
        return False
    return address.is_global and not address.is_multicast


class Hosts:
    """The hosts that an operator has listed."""

    def __init__(self, listed: Iterable[str]) -> None:
        self._hosts = [read_host(text) for text in listed]

    def place(self, url: str) -> Place:
        """A URL whose host is listed; raises Refused."""
        try:
            if not _URL.match(url):
                raise ValueError
            place = _place(urlsplit(url))
        except ValueError:
            told = "https://hooks.example.com/path, in ASCII, without a user or a fragment"
            raise Refused(f"{short(origin_of(url))} is no URL like {told}") from None
        if not self._listed(place):
            raise Refused(f"{place} is not listed: the server's operator does that in {SETTING}")
        return place

    def _listed(self, place: Place) -> list[Host]:
        same = [host for host in self._hosts if host.scheme == place.scheme and host.port in (None, place.port)]
        return [host for host in same if covers([host.name], place.name)]

    def permits(self, place: Place, address: Address) -> bool:
        """Whether a connection for this URL may go to this address."""
        address = meant(address)
        return any(
            is_public(address) if host.within is None else address in host.within for host in self._listed(place)
        )

    async def addresses(self, place: Place) -> list[str]:
        """Where a URL leads now, as far as a connection may go there; raises Refused."""
        try:
            async with asyncio.timeout(RESOLVING):
                found = await asyncio.get_running_loop().getaddrinfo(place.name, place.port, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError, TimeoutError) as error:
            told = getattr(error, "strerror", None) or type(error).__name__
            raise Refused(f"no address is found for {place.name}: {told}") from None
        texts = [str(address[0]) for *_, address in found]
        permitted = [text for text in texts if self.permits(place, ip_address(text))]
        if not permitted:
            told = f"list it as {place.scheme}://{place.host}={texts[0]} in {SETTING} if that is meant"
            raise Refused(f"{place.name} leads to {texts[0]}, which is not public: {told}")
        return permitted
