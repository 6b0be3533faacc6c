"""The addresses of a node's name. Each of them counts as a node."""

import ipaddress
import socket
from dataclasses import dataclass, replace

import httpx


@dataclass(frozen=True)
class Node:
    """One of a client's URLs, with those of its addresses that are left to try."""

    position: int
    url: str
    addresses: tuple[str, ...] = ()
    """Empty until the name is resolved. Requests go to the first one."""

    def resolved(self) -> "Node":
        host = httpx.URL(self.url).raw_host.decode()
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            raise httpx.ConnectError(str(error)) from error
        # A link-local address would lose its interface in a URL.
        addresses = (host if any(info[4][3:]) else str(info[4][0]) for info in found)
        return replace(self, addresses=tuple(dict.fromkeys(addresses)))

    @property
    def has_host_name(self) -> bool:
        try:
            ipaddress.ip_address(httpx.URL(self.url).host)
        except ValueError:
            return True
        return False

    @property
    def name(self) -> str:
        is_plain = not self.addresses or self.addresses[0] == httpx.URL(self.url).host
        return self.url if is_plain else f"{self.url} at {self.addresses[0]}"

    def aim(self, request: httpx.Request) -> None:
        """Sends a request to the address. TLS and the header `Host` keep the name."""
        if self.addresses and self.addresses[0] != request.url.host:
            request.extensions["sni_hostname"] = request.url.raw_host.decode()
            request.url = request.url.copy_with(host=self.addresses[0])
