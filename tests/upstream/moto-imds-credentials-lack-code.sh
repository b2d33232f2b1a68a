#!/usr/bin/env bash
# moto 5.2.7: the emulated instance metadata service returns role credentials without the fields
# Code, LastUpdated and Type. EC2 sends all three (EC2 User Guide, "Retrieve security credentials
# from instance metadata"), so a client that requires Code == "Success" rejects moto's response.
#
# Output seen: AccessKeyId Expiration SecretAccessKey Token
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work"
"$work/bin/pip" install -q --no-compile moto==5.2.7 flask==3.1.2 flask-cors==6.0.1
"$work/bin/python" - <<'PYTHON'
import json
import urllib.request
from moto.server import ThreadedMotoServer

server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
server.start()
url = "http://%s:%d/latest/meta-data/iam/security-credentials/" % server.get_host_and_port()
role = urllib.request.urlopen(url, timeout=60).read().decode()
fields = " ".join(sorted(json.load(urllib.request.urlopen(url + role, timeout=60))))
server.stop()
print(fields)
assert fields == "AccessKeyId Expiration SecretAccessKey Token"
PYTHON
