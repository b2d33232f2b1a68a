"""Calls every operation of a node's OpenAPI description with its examples, in order.

Usage: openapi.py URL MONITOR_TOKEN READER_TOKEN WRITER_TOKEN ADMIN_TOKEN
"""

import json
import sys
import urllib.error
import urllib.parse
import urllib.request

import jsonschema
import openapi_spec_validator
import yaml

url, *tokens = sys.argv[1:]
ROLES = ["none", "monitor", "reader", "writer", "admin"]
TOKENS = [None, *tokens]
# The examples that a healthy cluster of one server must refuse.
REFUSALS = {"recover": 409, "beginRestoration": 409, "finishRestoration": 409, "mergeCluster": 409,
            "setDraining": 409, "removeServer": 409, "cancelActivity": 404, "undoTransaction": 409}
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def send(method, target, token, media_type=None, body=None):
    headers = {"authorization": token and f"Bearer {token}", "content-type": media_type, "x-quorate-confirm": "drops-data"}
    headers = {name: value for name, value in headers.items() if value}
    try:
        return opener.open(urllib.request.Request(url + target, body, headers, method=method), timeout=120)
    except urllib.error.HTTPError as response:
        return response


def resolve(node):
    """Inlines references, and makes a property that the description lacks an error."""
    if isinstance(node, list):
        return [resolve(item) for item in node]
    if not isinstance(node, dict):
        return node
    if "$ref" in node:
        _, _, section, name = node["$ref"].split("/")
        return resolve(description["components"][section][name])
    closed = {"additionalProperties": False} if "properties" in node else {}
    return closed | {key: resolve(value) for key, value in node.items()}


def check(operation, response):
    responses = operation["responses"]
    content = responses.get(str(response.status), responses.get("default")).get("content")
    if content is None:
        assert not response.read()
        return
    media_type = response.headers.get_content_type()
    assert media_type in content or "*/*" in content, media_type
    if media_type == "application/json":
        jsonschema.validate(json.load(response), content[media_type]["schema"])


description = yaml.safe_load(send("GET", "/openapi.yaml", None))
openapi_spec_validator.validate(description)
sqlite_file = send("GET", "/db/demo/backup", TOKENS[-1]).read()
for path, operations in resolve(description["paths"]).items():
    for method, operation in operations.items():
        method = method.upper()
        examples = {"path": {}, "query": {}}
        for parameter in operation.get("parameters", []):
            if "example" in parameter:
                examples[parameter["in"]][parameter["name"]] = str(parameter["example"]).lower()
        target = path.format(**examples["path"])
        if examples["query"]:
            target += "?" + urllib.parse.urlencode(examples["query"])
        print(method, target, flush=True)
        allowed = set(send("TRACE", target, TOKENS[-1]).headers["allow"].lower().split(","))
        assert allowed - {"head"} == set(operations), allowed

        media_type, body = None, None
        for media_type, media in operation.get("requestBody", {}).get("content", {}).items():
            body = sqlite_file
            if media_type == "application/json":
                jsonschema.validate(media["example"], media["schema"])
                body = json.dumps(media["example"]).encode()
        level = ROLES.index(operation["x-role"])
        if path == "/readyz":
            level = 1  # Its example names a database.
        if level > 0:
            denied = send(method, target, TOKENS[level - 1])
            assert denied.status in (401, 403), denied.status
            check(operation, denied)
        response = send(method, target, TOKENS[level], media_type, body)
        status = REFUSALS.get(operation["operationId"], int(next(iter(operation["responses"]))))
        assert response.status == status, (response.status, response.read())
        check(operation, response)
print("all done")
