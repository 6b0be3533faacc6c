"""The arguments with which a client reaches its cluster."""

import ipaddress
import os
import ssl
from collections.abc import Iterable, Sequence

import httpx


def checked_urls(nodes: str | Iterable[str], allow_clear_text: bool) -> list[str]:
    urls = [_checked(url) for url in ([nodes] if isinstance(nodes, str) else nodes)]
    if not urls:
        raise ValueError("specify at least one node, such as http://127.0.0.1:4780")
    if not allow_clear_text and (exposed := next(filter(_is_clear_text, urls), None)):
        raise ValueError(
            f"{exposed} would send the token over the network in clear text: use https://, "
            "or pass allow_clear_text=True for a proxy on a network that you trust"
        )
    return urls


def checked_token(token: str) -> str:
    # httpx would quote an invalid header, and so the token, in its error.
    token = (token or "").strip()
    if not (token and token.isascii() and token.isprintable()):
        raise ValueError("the token is malformed: create one with `octopii http-token create`")
    return token


def tls_for(urls: Sequence[str], ca_file: str | os.PathLike[str] | None) -> ssl.SSLContext:
    if any(httpx.URL(url).scheme == "https" for url in urls):
        return ssl.create_default_context(cafile=ca_file)
    # Loading the system's authorities is slow. Without them, a context trusts nobody.
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def _is_clear_text(node: str) -> bool:
    url = httpx.URL(node)
    try:
        is_local = ipaddress.ip_address(url.host).is_loopback
    except ValueError:
        is_local = url.host == "localhost"
    return url.scheme == "http" and not is_local


def _checked(node: str) -> str:
    advice = "a node URL must have only a scheme, host and port, such as http://127.0.0.1:4780"
    try:
        url = httpx.URL(node)
    except httpx.InvalidURL as error:
        raise ValueError(advice) from error
    has_more = url.raw_path != b"/" or url.userinfo or url.fragment
    if url.scheme not in ("http", "https") or not url.host or has_more:
        raise ValueError(advice)
    return node.rstrip("/")
