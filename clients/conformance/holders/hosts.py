"""Host names with several addresses, which only the clients under test can resolve."""

import os
from pathlib import Path

#: Resolvers keep this order, because all share a prefix of the same length with 127.0.0.1.
ADDRESSES = ("127.0.1.1", "127.0.1.2", "127.0.1.3", "127.0.1.4")
#: By the number of their addresses.
NAMES = {3: "three.tenure.test", 4: "four.tenure.test"}


def private_hosts(home: Path) -> list[str]:
    """Return a prefix that gives a command its own `/etc/hosts`. The process id stays the same."""
    lines = [f"{address} {name}\n" for count, name in NAMES.items() for address in ADDRESSES[:count]]
    path = home / "hosts"
    path.write_text("127.0.0.1 localhost\n" + "".join(lines))

    unshare = ["unshare", "--mount", "--propagation=private", *(["--map-root-user"] if os.geteuid() else [])]
    return [*unshare, "sh", "-c", 'mount --no-mtab --bind "$0" /etc/hosts && exec "$@"', str(path)]
