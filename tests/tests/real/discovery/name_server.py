"""A name server whose SRV responses have the quirks that dnsmasq cannot produce.

COUNT.KIND.test has COUNT records. Over UDP, each KIND behaves differently:

- consul leaves out records without setting the TC flag, as `trimUDPResponse` in Consul does: it
  returns three without EDNS, and otherwise as many as fit.
- old answers a query with EDNS with a format error.
- lossy loses every SRV response.
"""

import socketserver
import struct
import threading

A, SRV = 1, 33
FORMAT_ERROR = 1


def record(kind: int, data: bytes) -> bytes:
    """A record for the name in the question."""
    return struct.pack("!HHHIH", 0xC00C, kind, 1, 0, len(data)) + data


def respond(query: bytes, is_udp: bool) -> bytes | None:
    end = query.index(0, 12) + 5
    question, edns = query[12:end], query[end:]
    (kind,) = struct.unpack("!H", question[-4:-2])
    records, code = [], 0
    if kind == A:
        records = [record(A, bytes([10, 77, 0, 1]))]
    elif kind == SRV:
        count = int(question[1 : 1 + question[0]])
        target = b"\x02n1\x04test\x00"
        records = [record(SRV, struct.pack("!HHH", 0, 0, 1 + n) + target) for n in range(count)]
        if is_udp and b"consul" in question:
            room = struct.unpack("!H", edns[3:5])[0] - end if edns else 0
            records = records[: max(3, room // len(records[0]))]
        elif is_udp and b"old" in question and edns:
            records, code = [], FORMAT_ERROR
        elif is_udp and b"lossy" in question:
            return None
    header = query[:2] + struct.pack("!HHHHH", 0x8180 | code, 1, len(records), 0, 0)
    return header + question + b"".join(records)


class Udp(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        query, socket = self.request
        if response := respond(query, is_udp=True):
            socket.sendto(response, self.client_address)


class Tcp(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        (length,) = struct.unpack("!H", self.rfile.read(2))
        if response := respond(self.rfile.read(length), is_udp=False):
            self.wfile.write(struct.pack("!H", len(response)) + response)


threading.Thread(target=socketserver.UDPServer(("", 53), Udp).serve_forever).start()
socketserver.ThreadingTCPServer(("", 53), Tcp).serve_forever()
