"""Prints the data of a change feed's events, one per line, until it is killed. Usage: consumer.py URL"""

import sys
import time

import httpx
from httpx_sse import connect_sse

position = ""
with httpx.Client(timeout=60, trust_env=False) as client:
    while True:
        try:
            with connect_sse(client, "GET", sys.argv[1], headers={"last-event-id": position}) as source:
                source.response.raise_for_status()
                for event in source.iter_sse():
                    position = event.id or position
                    if event.event not in ("heartbeat", "wait"):
                        print(event.data, flush=True)
        except httpx.TransportError:
            pass
        time.sleep(0.25)
