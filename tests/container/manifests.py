"""Prints the objects of a Kubernetes manifest as a JSON list.

    manifests.py FILE [KUBERNETES_VERSION]

With a version, each object must match its schema, and have no unknown field.
"""

import json
import sys

import yaml

with open(sys.argv[1]) as file:
    objects = [found for found in yaml.safe_load_all(file) if found]
for version in sys.argv[2:]:
    import kubernetes_validate

    for found in objects:
        # Kubernetes has no schema for this custom resource.
        if found["kind"] != "ServiceMonitor":
            kubernetes_validate.validate(found, version, strict=True)
json.dump(objects, sys.stdout)
