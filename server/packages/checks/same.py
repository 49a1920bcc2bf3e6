"""Compares the objects of a chart with those of a manifest: labels that only charts set do not count."""

import sys

import yaml


def objects(path):
    with open(path, encoding="utf-8") as file:
        found = [without_instance(item) for item in yaml.safe_load_all(file) if item]
    return {(item["kind"], item["metadata"]["name"]): item for item in found}


def without_instance(item):
    if isinstance(item, dict):
        return {key: without_instance(value) for key, value in item.items() if key != "app.kubernetes.io/instance"}
    if isinstance(item, list):
        return [without_instance(value) for value in item]
    return item


chart, manifest = map(objects, sys.argv[1:])
different = [name for name in chart.keys() | manifest.keys() if chart.get(name) != manifest.get(name)]
for name in different:
    print(f"the chart and {sys.argv[2]} differ in {name}:\n{chart.get(name)}\n{manifest.get(name)}", file=sys.stderr)
sys.exit(bool(different))
