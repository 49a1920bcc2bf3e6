#!/usr/bin/env python3
"""Converts the output of `docker save` into an archive that is also an OCI layout.

    image-archive.py SOURCE VERSION TARGET

Docker before version 25 loads only its own format, and the usual converters to OCI drop the health
check. This script keeps the image's configuration unchanged.
"""

import gzip
import hashlib
import io
import json
import sys
import tarfile
from dataclasses import dataclass

MEDIA_TYPE = "application/vnd.oci.image"


@dataclass(frozen=True)
class Blob:
    kind: str
    content: bytes

    @property
    def checksum(self) -> str:
        return hashlib.sha256(self.content).hexdigest()

    @property
    def path(self) -> str:
        return f"blobs/sha256/{self.checksum}"

    def descriptor(self) -> dict[str, object]:
        media_type = f"{MEDIA_TYPE}.{self.kind}"
        return {"mediaType": media_type, "digest": f"sha256:{self.checksum}", "size": len(self.content)}


def encode(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def read_image(source: str) -> tuple[Blob, list[Blob]]:
    """Return the configuration and the compressed layers."""
    with tarfile.open(source) as archive:

        def read(name: str) -> bytes:
            file = archive.extractfile(name)
            if file is None:
                sys.exit(f"{source}: {name} is not a file")
            return file.read()

        [image] = json.loads(read("manifest.json"))
        layers = [Blob("layer.v1.tar+gzip", gzip.compress(read(name), mtime=0)) for name in image["Layers"]]
        return Blob("config.v1+json", read(image["Config"])), layers


def main() -> None:
    source, version, target = sys.argv[1:]
    config, layers = read_image(source)
    contents = {
        "schemaVersion": 2,
        "mediaType": f"{MEDIA_TYPE}.manifest.v1+json",
        "config": config.descriptor(),
        "layers": [layer.descriptor() for layer in layers],
    }
    manifest = Blob("manifest.v1+json", encode(contents))

    # The first name is for skopeo and umoci, the second for containerd and Docker Desktop.
    names = {
        "org.opencontainers.image.ref.name": version,
        "io.containerd.image.name": f"docker.io/library/tenure:{version}",
    }
    index = {"schemaVersion": 2, "manifests": [{**manifest.descriptor(), "annotations": names}]}
    for_docker = {
        "Config": config.path,
        "RepoTags": [f"tenure:{version}"],
        "Layers": [layer.path for layer in layers],
    }
    files = {
        "oci-layout": encode({"imageLayoutVersion": "1.0.0"}),
        "index.json": encode(index),
        "manifest.json": encode([for_docker]),
        **{blob.path: blob.content for blob in [manifest, config, *layers]},
    }

    with tarfile.open(target, "w") as archive:
        for name in ["blobs", "blobs/sha256"]:
            folder = tarfile.TarInfo(name)
            folder.type = tarfile.DIRTYPE
            folder.mode = 0o755
            archive.addfile(folder)
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))


if __name__ == "__main__":
    main()
