"""How to reach a cluster: addresses, TLS and credentials."""

import contextlib
import ipaddress
import os
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from .._callbacks import log

_PORT = 2379
#: Any other scheme is refused, as a misspelled `https` must not mean clear text.
_SCHEMES = ("https", "http", "tcp", "grpc", "etcd", "tenure")
_SOCKET_SCHEMES = ("unix:", "unixs:")
#: Seconds after which a request that may be retried goes to the next member.
ATTEMPT_TIMEOUT = 3.0


@dataclass(frozen=True)
class Address:
    """Where a member serves clients."""

    #: As the user wrote it.
    text: str
    host: str
    port: int
    is_tls: bool
    #: Path of a Unix socket, or empty.
    socket: str = ""

    @staticmethod
    def parse(text: str, force_tls: bool = False) -> Address:
        """Parse `HOST`, `HOST:PORT`, a URL, or `unix:PATH`. `force_tls` applies to all but the last."""
        if text.startswith(_SOCKET_SCHEMES):
            scheme, path = text.split(":", 1)
            return Address(text, "localhost", _PORT, scheme == "unixs", path.removeprefix("//"))

        # Do not repeat a password in the error.
        if "@" in text:
            raise ValueError(
                f"invalid address for {text.rpartition('@')[2]!r}: pass the user and password separately"
            )

        invalid = ValueError(f"{text!r} is not an address; write HOST:PORT or https://HOST:PORT")
        scheme, rest = text.split("://", 1) if "://" in text else ("http", text)
        with contextlib.suppress(ValueError):
            rest = f"[{ipaddress.IPv6Address(rest.rstrip('/'))}]"
        try:
            url = urlsplit(f"{scheme}://{rest}")
            port = _PORT if url.port is None else url.port
            host = (url.hostname or "").encode("idna").decode()
        except ValueError:
            raise invalid from None

        has_extras = url.path.strip("/") or url.query or url.username or " " in host
        if url.scheme not in _SCHEMES or not host or not port or has_extras or rest.endswith(":"):
            raise invalid
        return Address(text, host, port, force_tls or url.scheme == "https")

    @property
    def tls_name(self) -> str:
        """The name or IP address that the certificate must have."""
        return self.host.rstrip(".")

    @property
    def host_header(self) -> str:
        """The value of the `Host` header."""
        return f"[{self.host}]" if ":" in self.host else self.host


class Options:
    """The arguments of a client, completed from the environment variables of the command line."""

    def __init__(
        self,
        endpoints: str | Sequence[str],
        ca: str,
        cert: str,
        key: str,
        user: str,
        timeout: float,
        ordered_endpoints: bool = False,
    ) -> None:
        if not timeout > 0:
            raise ValueError(f"timeout must be greater than 0 seconds, got {timeout!r}")
        #: Seconds for a call with all its attempts.
        self.timeout = timeout
        #: Never move to a member because it is faster.
        self.ordered_endpoints = ordered_endpoints

        #: `NAME:PASSWORD`.
        self.user = user or os.environ.get("TENURE_USER", "")
        if self.user and ":" not in self.user:
            self.user += ":" + os.environ.get("TENURE_PASSWORD", "")

        self._ca = _path(ca, "TENURE_CACERT")
        self._cert = _path(cert, "TENURE_CERT")
        self._key = _path(key, "TENURE_KEY")

        listed = endpoints or os.environ.get("TENURE_ENDPOINTS") or "127.0.0.1"
        texts = _split(listed) if isinstance(listed, str) else [text.strip() for text in listed]
        has_files = bool(self._ca or self._cert)
        has_https = any(text.lower().startswith("https://") for text in texts)
        self.addresses = [
            Address.parse(text, has_files or (has_https and "://" not in text)) for text in texts if text
        ]
        if not self.addresses:
            raise ValueError(f"{listed!r} contains no address; expected HOST:PORT")

        self._context: ssl.SSLContext | None = None
        self._versions: list[tuple[int, int, int]] = []
        if any(address.is_tls for address in self.addresses):
            self.tls()

    def tls(self) -> ssl.SSLContext:
        """Return the TLS settings for a new connection. Reload the files if they have changed."""
        try:
            files = [os.stat(path) for path in (self._ca, self._cert, self._key) if path]
            versions = [(file.st_ino, file.st_ctime_ns, file.st_size) for file in files]
            if self._context is None or versions != self._versions:
                context = ssl.create_default_context(cadata=_read_pem(self._ca) if self._ca else None)
                # As in etcd, an intermediate may be trusted, and a CA needs no key usage extension.
                context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
                context.verify_flags &= ~ssl.VERIFY_X509_STRICT
                if self._cert:
                    context.load_cert_chain(self._cert, self._key or None)
                self._context = context
                self._versions = versions
        except OSError as error:
            if self._context is None:
                raise
            # During a renewal, certificate and key may not match for a moment.
            log.warning("cannot reload the TLS files, using the previous ones: %s", error)
        return self._context


def _read_pem(path: str) -> str:
    """Return a PEM file's text. Files that were joined can lack a newline, or have byte-order marks."""
    with open(path, encoding="ascii", errors="ignore") as file:
        # An empty text would select the system's CAs.
        return file.read().replace("----------BEGIN", "-----\n-----BEGIN") + "\n"


def _split(endpoints: str) -> list[str]:
    """Split at commas and whitespace, but the path of a socket may contain spaces."""
    texts = []
    for part in map(str.strip, endpoints.split(",")):
        texts += [part] if part.startswith(_SOCKET_SCHEMES) else part.split()
    return texts


def _path(given: str, variable: str) -> str:
    path = given or os.environ.get(variable)
    return os.path.abspath(path) if path else ""
