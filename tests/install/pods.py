"""Turns a rendered chart into pods, and does for them what Kubernetes would and Podman does not."""

import base64
import copy
import os
import sys
from pathlib import Path

import yaml


def mount_secret(secret, source, group):
    directory = Path(source["secretName"]).absolute()
    directory.mkdir(exist_ok=True)
    for key, value in secret["data"].items():
        (directory / key).write_bytes(base64.b64decode(value))
        os.chmod(directory / key, source["defaultMode"])
        os.chown(directory / key, 0, group)
    return {"path": str(directory)}


objects = {(it["kind"], it["metadata"]["name"]): it for it in yaml.safe_load_all(sys.stdin) if it}
stateful_set = objects["StatefulSet", "db"]
output = []
for ordinal in range(stateful_set["spec"]["replicas"]):
    pod = {"apiVersion": "v1", "kind": "Pod", **copy.deepcopy(stateful_set["spec"]["template"])}
    name = pod["metadata"]["name"] = f"{stateful_set['metadata']['name']}-{ordinal}"
    for volume in pod["spec"]["volumes"]:
        if "secret" in volume:
            group = pod["spec"]["securityContext"]["fsGroup"]
            source = volume.pop("secret")
            volume["hostPath"] = mount_secret(objects["Secret", source["secretName"]], source, group)
        elif "emptyDir" in volume:
            del volume["emptyDir"]
            volume["persistentVolumeClaim"] = {"claimName": f"{volume['name']}-{name}"}
    for claim in stateful_set["spec"]["volumeClaimTemplates"]:
        volume = claim["metadata"]["name"]
        source = {"claimName": f"{volume}-{name}"}
        pod["spec"]["volumes"].append({"name": volume, "persistentVolumeClaim": source})
    # Podman would run curl in the container for a probe, and publish every port on the host.
    for key in ["startupProbe", "livenessProbe", "readinessProbe", "ports"]:
        del pod["spec"]["containers"][0][key]
    output.append(pod)
yaml.safe_dump_all(output, sys.stdout)
