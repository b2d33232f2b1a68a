"""Usage: capture.py TEXT COMMAND...

Runs COMMAND and prints the destination port of each loopback TCP packet that contains TEXT.
"""
import socket
import subprocess
import sys

ETH_P_IP, SO_RCVBUFFORCE = 0x0800, 33
capture = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
capture.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
capture.bind(("lo", ETH_P_IP))
subprocess.run(sys.argv[2:], check=True, capture_output=True)
capture.setblocking(False)
try:
    for _ in range(1_000_000):
        packet = capture.recv(65536)
        if sys.argv[1].encode() in packet:
            print(int.from_bytes(packet[22:24], "big"))
except BlockingIOError:
    pass
